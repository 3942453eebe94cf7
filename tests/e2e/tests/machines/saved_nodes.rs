//! Adding, removing and listing nodes, and the files that people edit by hand.

use afield_e2e::{Mode, require, write_files};

use crate::common::accounts::{check, check_in};

#[test]
fn adding_and_removing_preserves_the_configuration() {
    check(
        r#"
printf '\357\273\277VERBOSE = false\r\n[Contents]\r\nbytes_max = 1.5GB\r\n# B\374ro\r\n' >original
install -m 664 original dotfile; ln -s $PWD/dotfile $config
says 'bytes_max = 1610612736 +# line 3' afield config show
refuses 'was not added' afield node add box -- false
refuses 'write ssh://box' afield node add box box
says '^box +(open|owner busy)' afield node add box ssh://me@box --options priority=normal
refuses 'already exists' afield node add box ssh://other
says '^pod.1 ' afield node add pod --count 2 --options priority=normal -- $there sh
afield node remove box; afield node remove pod
refuses 'unknown node' afield run --on box true
await eval '! says box afield ps --links'

afield node add slow -- sh -c ": >$PWD/queued; exec sleep 1000" & adding=$!
await test -e queued; kill $adding; if wait $adding; then exit 1; fi
cmp original dotfile; test -L $config; test $(stat -c %a dotfile) = 664

start_job afield run --on ssh://me@box
says '^ssh://me@box .* 1 sh' afield nodes
finish_job
"#,
    );
}

#[test]
fn a_node_by_ssh_has_the_priority_and_limits_that_it_was_added_with() {
    check(
        r#"
refuses 'idle or normal' afield node add box ssh://box --options priority=high
afield node add box ssh://box --options 'priority=normal, cpus=1'
says '^1$' afield run --stay --on box nproc
says SCHED_OTHER afield run --stay --on box sh -c 'chrt -p $$'
sed -i s/cpus=1/guests=1/ $config
refuses fork afield run --stay --on box sh -c '(:); :'
"#,
    );
}

#[test]
fn a_saved_node_is_changed_in_place() {
    check(
        r#"
printf '[Node.box] # mine\naddress = "ssh://old"\noptions = "guests=9"\n' >$config; cp $config original
refuses 'idle or normal' afield node set box priority=high --address ssh://box
refuses 'with a `command`' afield node set box --count 2
refuses 'no saved node is named `bx`' afield node set bx --default
refuses 'required' afield node set box
cmp original $config

afield node set box priority=normal --options cpus=1 --address ssh://box --default
says 'options = "guests=9,priority=normal,cpus=1"' afield config show; grep '# mine' $config
says 'SCHED_OTHER' afield run --stay sh -c 'chrt -p $$'; says '^box ' afield ps --links
afield node set box guests=1 cpus=none -- $there sh
refuses fork afield run --stay sh -c '(:); :'

add; refuses 'the owner of node `big`' afield node set big cpus=1
echo secret >~/secret; afield node set big --restrict
refuses 'may not read' afield run --on big cat ~/secret
afield node set big --no-restrict; says secret afield run --on big cat ~/secret
"#,
    );
}

#[test]
fn many_machines_are_added_in_parallel() {
    check(
        r#"
# No login proceeds until all three have begun.
mv bin/ssh bin/login; mkdir logins
cat >bin/ssh <<'END'
#!/bin/sh
[ $1 != -G ] || exit
host=$(echo "$*" | grep -o 'lab[0-9]*' | head -1); : >logins/$host
. "$HELPERS"; await eval '[ $(ls logins | wc -l) -ge 3 ]'
[ $host != lab10 -o -e repaired ] || { echo "ssh: connect to host $host: No route to host" >&2; exit 255; }
exec login "$@"
END
sed -i "2i cd $PWD" bin/ssh; chmod +x bin/ssh
refuses 'different numbers' afield node add 'lab[08-10]' ssh://lab
refuses '1 of 3 nodes failed' afield node add 'lab[08-10]' --options priority=normal >table
grep -E '^lab08 +added +[0-9]+ ' table; grep -E '^lab10 +failed .*No route to host' table
test "$(grep '^\[' $config | xargs)" = '[node.lab08] [node.lab09]'

: >repaired; printf '# the lab\nlab09\nme@lab10.example.org\n' >hosts
afield node add --from hosts --options priority=normal >table
grep -E '^lab09 +exists' table; grep -E '^lab10 +added' table; grep ssh://me@lab10.example.org $config
afield node set 'lab[08-10]' cpus=1; says '^1$' afield run --stay --on lab10 nproc
afield node remove 'lab[08-10]'; test ! -s $config

afield node add 'slow[1-2]' -- sh -c ": >$PWD/queued-\$0; exec sleep 1000" '[1-2]' & adding=$!
await test -e queued-1 -a -e queued-2; kill $adding; if wait $adding; then exit 1; fi
test ! -s $config
"#,
    );
}

#[test]
fn removing_a_node_clears_its_cache_or_says_so() {
    check(
        r#"
echo some-text-$$ >data
says '^The administrator of box can do anything' afield node add box ssh://box --options priority=normal
afield run --stay --on box cat data; await grep -rqFf data n
says '^cleared .* node box' afield node remove box; not grep -rqFf data n

printf '[node.gone]\ncommand = ["false"]\n' >$config
refuses 'node gone is removed, but its cache may still have your files' afield node remove gone; test ! -s $config
"#,
    );
}

#[test]
fn a_job_says_once_that_the_cache_is_too_small() {
    check(
        r#"
head -c 12M /dev/urandom >data; touch -d yesterday data
afield node add box ssh://box --options priority=normal,cache=2M
notices() { afield run --stay --on box cksum data 2>said; grep -c 'sent again; raise its `cache=`' said || :; }
test $(notices | tail -n 1) = 0
await eval 'test -n "$(find n -name afield-evicted)"'
afield agent stop
test $(notices | tail -n 1) = 1
"#,
    );
}

#[test]
fn a_cache_is_shown_limited_cleared_and_purged() {
    check(
        r#"
cached() { afield nodes --json $1 | sed -n 's/.*"cache_bytes": \([0-9]*\).*/\1/p'; }
exceeds() { (($(cached $1) > $2)); }
head -c 6M /dev/urandom >data; touch -d yesterday data; echo mine >n/own
afield node add box ssh://box --options priority=normal
afield run --stay --on box cksum data; await exceeds box 6000000
says '^box .* MiB +0' afield nodes
# Unlike a listing, a job waits for a slow login.
afield node set box cache=2M; afield run --stay --on box true
says '"cache_bytes_max": 2097152' afield nodes --json; if exceeds box 2097152; then exit 1; fi
says '^cleared .*iB from' afield node clear box; test $(cached box) = 0

start_job afield run --stay --on box
refuses 'jobs are running on node box' afield node remove --purge box
finish_job
afield node remove --purge box; test ! -s $config
test "$(find n -name '*afield*' -o -type f)" = n/own

add; key=$($there afield key --fingerprint)
afield run --stay --on big cksum data; await exceeds big 6000000
afield node add box ssh://box --options priority=normal; afield node remove --purge box
test $($there afield key --fingerprint) = $key
says '^cleared .* node big' afield node remove --purge big
"#,
    );
}

#[test]
fn a_job_can_fall_back_to_home() {
    check(
        r#"
add; start_job afield run --fallback --stay --on big; says ' big ' afield ps; finish_job
kill $node; wait $node
refuses 'big' afield run --on big touch ran; test ! -e ran
refuses 'running at home instead of on big: ' afield run --fallback --on big sh -c 'echo >>ran; exit 3'
test $(wc -l <ran) = 1
says 'no saved node takes jobs' afield run --fallback --on any true

printf 'fallback = true\n[node.pod]\ncommand = ["false"]\n' >$config
says 'instead of on pod: .*gave no shell' afield run --on pod true
afield run --quiet --on big true 2>said; test ! -s said
refuses 'Read-only|denied' afield run --on big --read-only . touch ran
says 'instead of on bog: no such node is saved' afield run --on bog true
refuses 'big' env AFIELD_FALLBACK=0 afield run --on big true
refuses 'was not added' afield node add box -- false
"#,
    );
}

#[test]
fn bash_completes_nodes_and_jobs() {
    check(
        r#"
add; printf '[node.box]\naddress = "ssh://box"\n' >$config; start_job afield run --stay --on big
afield setup --prefix usr; . usr/share/bash-completion/completions/afield
# This fails outside a real completion.
compopt() { :; }
offers() { COMP_WORDS=(afield "$@") COMP_CWORD=$#; _afield afield "${!#}" "${COMP_WORDS[-2]}"; echo "${COMPREPLY[*]}"; }
test "$(offers run --on b)" = 'box big'
test "$(offers run --spread --on = big,b)" = big,box
test "$(offers node remove '')" = 'box big'
test "$(offers move '')" = $job
test "$(offers move $job h)" = home
test "$(offers run --fall)" = --fallback
test "$(offers shell b)" = 'box big'
cp /bin/true bin/zebra-tool
test "$(offers run --on me @ box zebr)" = zebra-tool
test -z "$(offers run ls --fall)"
_command_offset() { COMPREPLY=("${COMP_WORDS[$1]}"); }
test "$(offers run --on = box -- git chec)" = git
finish_job
"#,
    );
}

/// Types lines with a Tab at their end into an interactive `shell`, which `command` starts.
fn completes_nodes_and_jobs(shell: &str, command: &str) {
    require(&[shell]);

    let script = r#"
add; printf '[node.box]\naddress = "ssh://box"\n' >$config; start_job afield run --stay --on big
afield setup --prefix usr; touch box.txt; cp /bin/true bin/zebra-tool
echo 'fpath=($PWD/usr/share/zsh/site-functions $fpath); autoload compinit; compinit -u; bindkey -e' >.zshrc
export ZDOTDIR=$PWD XDG_DATA_HOME=$PWD/usr/share TERM=xterm
mkdir -p usr/share/fish/generated_completions
cat >cases <<END
run --on bo|run --on box
run --on=bo|run --on=box
run --spread --on big,b|run --spread --on big,box
run --spread --on=big,b|run --spread --on=big,box
node remove bi|node remove big
lock --at bo|lock --at box
move |move $job
move $job h|move $job home
run --fall|run --fallback
run --on box zebr|run --on box zebra-tool
run -- zebr|run -- zebra-tool
run --on=box cat bo|run --on=box cat box.txt
run afield freez|run afield freeze
shell bo|shell box
freez|freeze
--config bo|--config box.txt
END
# Ctrl-A goes to the start of the line.
{ sed 's/\(.*\)|.*/afield \1\t\x01echo >>completed /' cases; echo exit; } >keys
TMPDIR=$PWD script -qec "$interactive" /dev/null <keys >screen
sed 's/.*|/afield /' cases | diff - completed
finish_job
"#;
    check(&format!("interactive='{command}'{script}"));
}

#[test]
#[ignore = "long run"]
fn zsh_completes_nodes_and_jobs() {
    completes_nodes_and_jobs("zsh", "zsh -d -i");
}

#[test]
#[ignore = "long run"]
fn fish_completes_nodes_and_jobs() {
    completes_nodes_and_jobs("fish", "fish -i");
}

#[test]
fn a_jupyter_kernel_runs_on_its_node_and_is_interrupted_at_home() {
    require(&["python3"]);
    check(concat!(
        write_files!("saved_nodes/", "ipykernel_launcher.py", "jupyter.py"),
        r#"
add; export PYTHONPATH=$PWD JUPYTER_DATA_DIR=$PWD/data
mkdir ipykernel; echo 'raise ImportError' >ipykernel/__init__.py
refuses 'pip install ipykernel' afield setup --jupyter big
refuses 'unknown node' afield setup --jupyter bog
echo 'def get_kernel_dict(): return {"argv": [], "metadata": {"debugger": True}}' >ipykernel/kernelspec.py
: >ipykernel/__init__.py; afield setup --jupyter big
grep '"debugger": true' data/kernels/afield-big-*/kernel.json
# This is how Jupyter starts and interrupts a kernel.
python3 jupyter.py
"#
    ));
}

#[test]
fn a_projects_jupyter_kernel_sees_its_volumes_and_ends_with_jupyter() {
    require(&["python3"]);
    check(concat!(
        write_files!("saved_nodes/", "project_kernel.py"),
        r#"
invite --options priority=normal,volumes=yes; afield node add big - <line
export PYTHONPATH=$PWD JUPYTER_DATA_DIR=$PWD/data; mv project_kernel.py ipykernel_launcher.py
mkdir ipykernel; echo 'def get_kernel_dict(): return {}' >ipykernel/kernelspec.py; : >ipykernel/__init__.py
for name in second other/first first; do
    mkdir -p $name/runs; printf '%s\n' 'contain = "project"' 'volumes = ["runs"]' >$name/afield.toml
    says "Python 3 on big .${name#*/}." env -C $name afield setup --jupyter big
done
equal "$(ls data/kernels | wc -l)" 3
rm -r data; cd first; afield init --approve; afield setup --jupyter big
says 'replaces the former kernel' env -C runs afield setup --jupyter big

echo home >runs/last; afield run --on big sh -c 'echo node >runs/last'
python3 ../ipykernel_launcher.py >../answers
equal "$(grep -cx node ../answers)" 5
has_no_jobs() { test "$(afield ps --json)" = '[]'; }
await has_no_jobs
"#
    ));
}

#[test]
fn idle_guests_get_an_autogroup_of_their_own() {
    check(
        r#"
invite; afield node add big - <line; start_job afield run --stay --on big
session=$(pgrep -P $node); guest=$(pgrep -x sh -P $(pgrep -d, -P $session))
test $(ps -o sid= $guest) != $(ps -o sid= $session)
if test -e /proc/self/autogroup; then
    await grep 'nice 19' /proc/$guest/autogroup; grep 'nice 0' /proc/$session/autogroup
fi
finish_job
"#,
    );
}

#[test]
fn a_starving_job_says_why_and_runs_when_told_to_end() {
    if !std::path::Path::new("/proc/self/autogroup").exists() {
        afield_runner::skip("the kernel has no autogroups");
    }
    check(
        r#"
pinned="taskset -c $(taskset -cp $$ | sed 's/.*[ ,-]//')"
afield node add box -- $there $pinned sh
afield run --stay --on box sh -c 'trap "echo >asked; read x <gate; exit 3" TERM; : >begun; while :; do :; done' starving-$$ 2>notices &
job=$!; mkfifo gate; await test -e begun
guest=$(pgrep -f starving-$$ | grep -vw $job)
$pinned sh -c 'while :; do :; done' &
await grep -q 'node box is busy.*`afield node set box priority=normal`' notices
grep 'nice 19' /proc/$guest/autogroup

# A guest that survives the signal returns to idle priority.
kill $job; await grep 'nice 0' /proc/$guest/autogroup
await test -e asked; await grep 'nice 19' /proc/$guest/autogroup
kill $!; echo >gate; wait $job || test $? = 3
test $(wc -l <notices) = 1
"#,
    );
}

#[test]
fn an_invitation_works_once_and_only_for_its_node() {
    check(
        r#"
invite --options 'CPUs=1, memory=1g'; line=$(<line)
refuses 'not the one in the invitation' afield node add big "${line%SHA256*}$(afield key --fingerprint)"
refuses 'mistyped' afield node add big "afield://$(printf %032d 0)@${line#*@}"
refuses 'incomplete' afield node add big "${line%??}"
old=$($there afield node --invite --expires 1); sleep 1.1
refuses 'expired' afield node add big $old
test ! -e $homes
afield node add big $line
says "cpus=1,memory=1g .* afield@" $there afield trust list
refuses 'already used' env XDG_CONFIG_HOME=$PWD/other afield node add big $line
test $(wc -l <$homes) = 1
"#,
    );
}

#[test]
fn the_listening_address_has_defaults() {
    check_in(
        Mode::EMBEDDED,
        &["unshare", "--map-root-user", "--net", "--uts"],
        r#"
ip link set lo up; hostname localhost
$there afield node --invite >line &
await grep -q '@localhost:7070,127.0.0.1:7070/' line
afield node add big $(sed s/localhost:7070/127.0.0.1:1/ line)
says 127.0.0.1:7070 afield trust list
$there afield node --listen 7071 >second &
await grep -q 'listening on 0.0.0.0:7071' second
"#,
    );
}

#[test]
fn limits_are_changed_by_a_command() {
    check(
        r#"
add; key=$(afield key --fingerprint)
refuses '--options' $there afield trust admit $key me cpus=1
refuses 'did you mean 8M or 8G' $there afield trust limit $key memory=8
refuses 'unknown option' $there afield trust limit $key cpu=none
says 'has priority=normal,cpus=1,memory=0.5G$' $there afield trust limit $key cpus=1, memory=0.5G
await says '"memory_bytes": 536870912' afield nodes --json
says 'has priority=normal,cpus=1$' $there afield trust limit $key memory=none
says 'has no limits' $there afield trust limit $key none
$there afield trust revoke $key
await says '^big +refused' afield nodes
"#,
    );
}

#[test]
#[ignore = "long run"]
fn mistakes_in_files_end_no_jobs() {
    check(
        r#"
add; key=$(afield key --fingerprint)
start_job afield run --on big
echo 'log = "info"' >$config; afield agent reload
afield run true; grep 'session begins' $AFIELD_RUNTIME_DIR/agent.log
echo nonsense >>$config; refuses config.toml:2 afield agent reload
# A file that stays truncated for a second would revoke the key.
replace() { cp -p $homes edited; echo "$1" >edited; mv edited $homes; }
# Each pause exceeds the time after which a removed key would have ended the job.
replace "cpu=1 $key"; await grep -q 'authorized_homes:1: unknown option' node.log; sleep 2
truncate -s 2M $homes; await grep -q 'limit of 1 MiB' node.log; sleep 2
replace "${key%???}"; await grep -q 'not a fingerprint' node.log; sleep 2
await grep -q 'config.toml:2.*keeping the previous' $AFIELD_RUNTIME_DIR/agent.log
finish_job; rm $config; afield agent stop
start_job afield run --on big
$there afield trust revoke $key
if wait $job; then exit 1; fi
"#,
    );
}

#[test]
fn a_sharing_node_takes_its_agent_with_it() {
    check(
        r#"
add --share; afield lock --at big x -- true
says '^agent' afield agent status --runtime-dir r/shared
kill $node; wait $node
says 'no agent' afield agent status --runtime-dir r/shared
add --share; afield lock --at big x -- true
kill -KILL $node
await says 'no agent' afield agent status --runtime-dir r/shared
"#,
    );
}

#[test]
#[ignore = "long run"]
fn a_slow_node_gets_the_whole_timeout() {
    check(
        r#"
invite; afield node add big - <line
# The node would answer again if its daemon kept running.
session="$node $(cat /proc/$node/task/$node/children)"; kill -STOP $session
says 'no answer within' afield nodes --timeout 1
afield nodes --timeout 100 --json >listed & asking=$!
sleep 11; kill -CONT $session; wait $asking
grep '"reachable": true' listed
"#,
    );
}

#[test]
fn a_session_by_url_does_not_outlast_a_check_or_a_purge() {
    check(
        r#"
afield node add box ssh://box --options priority=normal,cpus=1
afield doctor ssh://box >report || :
grep 'test job' report
test "$(checked afield nodes --json | grep -c '"node":')" = 1
afield nodes --timeout 100 ssh://box
says '^purged node box$' afield node remove --purge box
"#,
    );
}

#[test]
fn jobs_in_other_mount_namespaces_are_covered() {
    // Only root gets a mount namespace without a user namespace.
    check_in(
        Mode::EMBEDDED_ROOT,
        &[],
        r#"
afield agent start
start_job unshare --mount afield run
guest=$(afield ps | awk 'NR == 2 { print $1 }'); test -n "$guest"
says '^embedded .* 1 sh' afield nodes
says '1 process afield' afield agent status
says 'from embedded to home' afield move $guest home
says 'from home to embedded' afield move $guest embedded
finish_job
"#,
    );
}

#[test]
fn locks_are_shared_with_cron() {
    check_in(
        Mode::EMBEDDED,
        &["unshare", "--map-root-user", "--mount"],
        r#"
exec 7<$1/afield
mount -t tmpfs none /run; mount -t tmpfs none /tmp; cd /tmp
cat <&7 >afield; chmod +x afield; PATH=/tmp:$PATH; unset AFIELD_RUNTIME_DIR
login="env XDG_RUNTIME_DIR=/run/user/$UID"
# First the cron job starts while the user is logged out, then during a login.
start_job afield lock x --
mkdir -p /run/user/$UID
says ^7$ sh -c "$login afield lock -n -E 7 x -- true; echo \$?"
finish_job; afield agent stop
start_job $login afield lock x --
test -S /run/user/$UID/afield/hub.sock
says ^7$ sh -c 'afield lock -n -E 7 x -- true; echo $?'
finish_job
"#,
    );
}

#[test]
fn names_stay_text() {
    check(
        r#"
name=$'a\e[31m\nb'
start_job afield lock "$name" -- afield name publish "$name" --address "$name" --
afield mail send "$name" hello
for listing in locks 'name list' 'mail list'; do says '^a\?\[31m\?b ' afield $listing; done
says '^a\?\[31m\?b$' afield name find "$name"
echo "$(afield key --fingerprint) $name" >${config%/*}/authorized_homes
says ' a\?\[31m$' afield trust list
finish_job
"#,
    );
}

#[test]
fn setup_prints_the_line_that_makes_man_work() {
    require(&["man"]);
    check(
        r#"
unset MANPATH
line=$(SHELL=/bin/bash afield setup --prefix "it's here" | grep '^ *export MANPATH=')
eval "$line"
test "$(man -w afield)" -ef "it's here/share/man/man1/afield.1"
man -w afield-config
says '`man afield` shows the manual' afield setup --prefix "it's here"
"#,
    );
}

#[test]
fn problems_are_explained() {
    check(
        r#"
refuses '/dev/zero: larger than the limit of 1 MiB' afield --config /dev/zero config show
mkdir -m 700 r r/hub.sock; printf 'stale \377\n' >r/agent.log
refuses 'did not start: the socket for locks' $there afield run true
says 'afield node add' afield run --spread true
afield setup --prefix p >/dev/null
for key in $(afield config show | sed -n 's/ = .*//p'); do grep -q $key p/share/man/man5/afield-config.5; done
for section in EXAMPLES KEYS ENVIRONMENT FILES; do grep "^.SH $section" p/share/man/man1/afield-top.1; done
"#,
    );
}

#[test]
fn a_user_of_a_domain_can_be_saved() {
    check(
        r#"
sed -i "2i printf '%s ' \"\$@\" >$PWD/arguments" bin/ssh
afield node add 'CORP\me@box' --options priority=normal
afield node set box --address me@corp.example@box
afield run --on box true
grep -F -e '-l me@corp.example -- ssh://box ' arguments
"#,
    );
}

#[test]
fn a_warning_about_key_exchange_does_not_prolong_a_login() {
    check(
        r#"
cat >bin/ssh <<'END'
#!/bin/sh
[ $1 != -G ] || exit
echo '** The server may need to be upgraded. See https://openssh.com/pq.html' >&2
exec sleep 1000
END
export AFIELD_TEST_SHORT_TIMERS=login
refuses 'the login timed out$' afield run --on me@box true
"#,
    );
}

#[test]
fn a_mistake_on_an_ssh_node_does_not_prevent_reconnecting() {
    check(
        r#"
sed -i "2i echo \$\$ >$PWD/login" bin/ssh
mkdir -m 700 n/afield; echo 'verbose = maybe' >n/afield/config.toml
refuses 'config.toml' afield run --on ssh://me@box true
mv n/afield/config.toml mistake
start_job afield run --on ssh://me@box
mv mistake n/afield/config.toml
old=$(<login); kill -9 $old
finish_job
test $(<login) != $old
"#,
    );
}
