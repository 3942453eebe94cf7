# What the jobs of a project share, and what they do not. Each function is a test, and may use the helpers of scenarios.sh.
configure() { printf '%s\n' 'contain = "project"' "$@" > afield.toml; afield init --approve > /dev/null; }
run() { afield run --on "$node" "$@"; }
start() { afield run --on "$node" "$@" & job=$!; }
peers="python3 -S $PWD/peers.py"
configure

# ps_json EXPRESSION: evaluates it in Python, with `jobs` from `afield ps`.
ps_json() { afield ps --json | python3 -Sc 'import json, sys; jobs = json.load(sys.stdin); print(eval(sys.argv[1]))' "$1"; }
ends_with() { local status=0; wait $2 || status=$?; equal $status $1; }
has_jobs() { [ "$(ps_json 'len(jobs)')" = $1 ]; }
stop() { afield stop; wait; is_idle; }

# stay NAME OPTION...: starts a job that has a daemon, and that writes its host name and both pids to NAME.
stay() {
    start "${@:2}" sh -c 'daemon=$(setsid sh -c "echo \$\$; exec sleep 1000 > /dev/null" &); echo $(uname -n) $$ $daemon > $0; exec sleep 1000' $1
    await test -s $1
}
states() { run sh -c 'for pid; do cut -d" " -f3 /proc/$pid/stat 2> /dev/null || echo gone; done' sh $(cut -d' ' -f2- $1) | xargs; }
has_states() { [ "$(states $1)" = "$2" ]; }

sharing() {
    stay first
    read -r host pid daemon < first
    await run grep -qx sleep "/proc/$pid/comm"
    run sh -c 'echo 1 > $TMPDIR/file; echo 2 > /dev/shm/file; ipcmk -Q; echo $TMPDIR > path' > /dev/null 2>&1
    mkdir below
    equal "$(cd below; run sh -c "uname -n; cat /proc/$pid/comm $(< ../path)/file /dev/shm/file; tail -n +2 /proc/sysvipc/msg | wc -l" | xargs)" "$host sleep 1 2 1"
    equal "$(echo input | run sh -c 'cat; echo 3 >&3' 3>&1 | xargs)" 'input 3'
    fails 7 own run sh -c 'echo own >&2; exit 7'
    run rm /dev/shm/file
    stop

    # The next container has other pids, so that a lock file of the first looks stale.
    run test ! -e /proc/$pid
    equal "$(run sh -c 'ls -A /dev/shm; tail -n +2 /proc/sysvipc/msg')" ''
}

tmpdir_in_project() {
    mkdir tmp below
    stay first
    replace='import os, socket, tempfile; os.rename(tempfile.mkstemp()[1], "result"); print(socket.gethostname())'
    fails 1 cross-device run python3 -Sc "$replace"
    equal "$(export TMPDIR=$PWD/tmp; cd below; run python3 -Sc "$replace")" "$(cut -d' ' -f1 first)"
    test -e below/result
    stop

    equal "$(TMPDIR=. run --no-project --contain printenv TMPDIR)" .
    equal "$(TMPDIR=$PWD/tmp run --private-tmp printenv TMPDIR)" /tmp
    TMPDIR=$PWD/.. run printenv TMPDIR | grep '^/.afield/'
    TMPDIR=$PWD/tmp run --read-only tmp printenv TMPDIR | grep '^/.afield/'
}

together() {
    for number in 1 2 3 4 5 6; do
        start sh -c 'uname -n > name$0; until [ $(cat name? | wc -l) = 6 ]; do sleep 0.02; done' $number
        jobs+=($job)
    done
    for job in ${jobs[@]}; do wait $job; done
    equal "$(sort -u name? | wc -l)" 1
    await is_idle
}

build_server() {
    for _ in 1 2 3; do run $peers build 'os.getpid()'; done > pids
    equal "$(wc -l < pids) $(sort -u pids | wc -l)" '3 1'
    await has_jobs 1
    stop
}

pinged() {
    start $peers hold
    await test -s port
    run $peers contend
    wait $job
}

separate_signals() {
    stay first; first=$job
    stay second
    kill -STOP $job; await has_states second 'T T'
    await has_states first 'S S'
    kill -CONT $job; await has_states second 'S S'
    afield freeze $job > /dev/null; await has_states second 'T T'
    await has_states first 'S S'
    afield thaw $job > /dev/null; await has_states second 'S S'

    # The container outlasts the job that has created it.
    kill -KILL $first; ends_with 137 $first
    await has_states first 'gone gone'
    await has_states second 'S S'

    stay third
    kill $job; ends_with 143 $job
    await has_states third 'gone S'
    kill "$(ps_json "[it['pid'] for it in jobs if it['job'] == $job][0]")"
    await has_states third 'gone gone'
    await has_states second 'S S'
    stop
}

killed_init() {
    stay first
    stay second 2> message
    run sh -c 'kill -KILL $(cut -d" " -f4 /proc/$0/stat)' $(cut -d' ' -f2 second)
    ends_with 125 $job
    grep -q 'its init process was killed' message
    await has_states second 'gone gone'
    await has_states first 'S S'
    stop
}

shared_confinement() {
    stay first
    run python3 -S confinement.py shared
    await has_states first 'S S'
    stop
}

# Without a grant of volumes, a lent node has TMPDIR in memory.
tmpdir_in_memory() {
    run sh -c 'echo 42 > $TMPDIR/result' 2> message
    grep -q '"result" in its own TMPDIR' message
    equal "$(run sh -c 'ls -A $TMPDIR; cat $0/result' "$(grep -o '/.afield/kept/[0-9a-f]*' message)")" 42
}

terminals() {
    local on_terminal='import os, pty, sys; sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))'
    python3 -Sc "$on_terminal" afield run --on $node sh -c 'tty > first; until [ -e go ]; do sleep 0.02; done; echo one > /dev/tty' < /dev/null > one & job=$!
    await test -s first
    python3 -Sc "$on_terminal" afield run --on $node sh -c 'tty > second; test -c $(cat first) && echo two > /dev/tty' < /dev/null > two
    touch go; wait $job
    equal "$(sort -u first second | wc -l) $(cat one two | tr -d '\r' | xargs)" '2 one two'
}

unequal() {
    mkdir secret other
    stay first
    read -r host _ < first
    run sh -c 'echo 1 > $TMPDIR/file'
    local apart="[ \$(uname -n) != $host ] && [ ! -e \$TMPDIR/file ]"

    for option in --private-tmp '--no-project --contain'; do equal "$(run $option sh -c "$apart" 2>&1)" ''; done
    for option in '--hide secret' --no-network '--read-only secret'; do fails 0 "afield stop $job" run $option sh -c "$apart"; done
    (cd other; configure; equal "$(run sh -c "$apart" 2>&1)" '')
    equal "$(run --contain --own other uname -n 2>&1)" $host

    echo 'contain = true' > afield.toml; afield init --approve > /dev/null
    run sh -c "$apart"
    stop
}

shared_tmp() {
    configure 'private_tmp = true'
    local name=/tmp/afield-shared-$$
    stay first
    run sh -c "echo 1 > $name"
    mkdir below
    equal "$(cd below; run sh -c "uname -n; echo \$TMPDIR; cat $name" 2>&1 | xargs)" "$(cut -d' ' -f1 first) /tmp 1"
    test ! -e $name
    run --private-tmp test ! -e $name
    fails 125 'lacks `--private-tmp`' run afield run --private-tmp true

    configure
    fails 0 'private_tmp. in afield.toml has changed' run test ! -e $name
    stop
}

ssh_agent() {
    configure 'private_tmp = true'
    local place=$(mktemp -d /tmp/ssh-XXXXXXXX) agents=()
    ssh-keygen -q -t ed25519 -N '' -C mine -f key
    for name in other agent; do
        export SSH_AUTH_SOCK=$place/$name
        ssh-agent -D -a $SSH_AUTH_SOCK > /dev/null & agents+=($!)
        await ssh-add -q key
    done

    equal "$(run ssh-add -L)" "$(< key.pub)"
    ln -s $SSH_AUTH_SOCK link
    equal "$(SSH_AUTH_SOCK=$PWD/link run ssh-add -L)" "$(< key.pub)"
    fails 2 'Error connecting' run env SSH_AUTH_SOCK=$place/other ssh-add -L
    for option in --private-tmp --no-network '--hide key'; do fails 2 'Error connecting' run $option ssh-add -L; done

    # What an earlier job has left in /tmp leads nowhere.
    SSH_AUTH_SOCK= fails 2 'Error connecting' run env SSH_AUTH_SOCK=$place/agent ssh-add -L
    kill ${agents[@]}; wait; rm -r $place
}

# The thread that starts a job can be slower than the whole job.
ended_while_starting() {
    configure 'volumes = ["build"]'
    afield pause-point hold agent-start
    start --no-network true
    afield pause-point await agent-start
    kill -KILL $job
    ends_with 137 $job 2> /dev/null
    await has_jobs 0

    equal "$(run true 2>&1)" ''
    afield pause-point release agent-start
}

shared_volume() {
    export HOME=$PWD/user
    mkdir -p user/.cache secret other
    local volumes='volumes = ["build", "~/.cache/all"]'
    warns() { for _ in 1 2; do fails 0 "shares the volume .*$1" run --quiet "${@:2}" true; done; }
    configure "$volumes"
    stay first
    equal "$(run true 2>&1)" ''

    warns "/build with .* because --private-tmp .*afield stop $job" --private-tmp
    warns 'because they differ in --read-only' --hide secret
    warns 'because only one of them has --no-network' --no-network
    warns 'because their volumes' --node-volume more
    warns 'because this job does not use' --no-project --contain --node-volume build
    (cd other; configure "$volumes"; warns "/all with .* because that one belongs to the project ${PWD%/*}\\.")
    (cd other; configure 'volumes = ["build"]'; equal "$(run true 2>&1)" '')

    # The container that has the second job does not silence the later ones.
    stay second --no-network 2> /dev/null
    warns '--no-network' --no-network
    warns '--no-network'
    afield stop $job; ends_with 143 $job

    mkdir -m 700 run
    (export AFIELD_RUNTIME_DIR=$PWD/run; warns 'from another agent'; afield agent stop)

    printf '%s\n' 'contain = true' "$volumes" > afield.toml; afield init --approve > /dev/null
    warns 'because each job gets its own'
    stop
    equal "$(run true 2>&1)" ''
}

nested_in_another_project() {
    mkdir -p other/build other/below unapproved
    (cd other; configure 'volumes = ["build"]')
    cp other/afield.toml unapproved
    configure 'volumes = ["build"]'

    run afield run true
    fails 125 "lacks the volume .build. of $PWD/other/afield.toml.*--no-project" run env -C other/below afield run touch ran
    test ! -e other/below/ran
    fails 125 'lacks the volume' run --no-project --contain afield run true
    run env -C other afield run --no-project true
    run env -C other AFIELD_NO_PROJECT=1 afield run true
    run env -C unapproved afield run true

    # Without a node, the file applies to neither job.
    afield run --contain afield run true
}

other_groups() {
    stay first
    fails 0 'because their user, groups or capabilities differ' setpriv --groups 12345 afield run --on $node sh -c "[ \$(uname -n) != $(cut -d' ' -f1 first) ]"
    stop
}

ports() {
    $peers server 7002 & local at_home=$!
    await test -e listening-7002
    stay first --home-port 7002; first=$job
    stay second --home-port 7002

    for _ in 1 2 3; do run --home-port 7002 $peers ask 7002 'os.getpid()' & asking+=($!); done > answers
    for job in ${asking[@]}; do wait $job; done
    equal "$(xargs < answers)" "$at_home $at_home $at_home"
    fails 1 ConnectionRefusedError run $peers ask 7002 1
    kill -KILL $first; ends_with 137 $first
    fails 1 'Address already in use' run $peers server 7002
    kill $at_home

    start --publish 7003 $peers server 7003
    await test -e listening-7003
    equal "$($peers ask 7003 'socket.gethostname()') $(run $peers ask 7003 6*7)" "$(cut -d' ' -f1 first) 42"
    fails 125 'reserving the ports of --home-port' run --home-port 7003 true
    stop
}

datagrams() {
    local outside=$(hostname -I | cut -d' ' -f1)
    $peers echo 7004 & local at_home=$!
    await test -e listening-7004
    start $peers ping $outside 7004 first; first=$job
    await test -e first.ready
    start $peers ping $outside 7004 second
    await test -e second.ready

    afield freeze $job > /dev/null
    touch first.go; wait $first
    afield thaw $job > /dev/null
    touch second.go; wait $job
    kill $at_home; wait
}

daemon_writes() {
    run $peers build 1 > /dev/null
    for round in 1 2 3 4 5; do
        echo old > mapped$round
        run $peers build "write('written$round', 'x' * 300000), store('mapped$round', 'new')" > /dev/null
        equal "$(wc -c < written$round) $(< mapped$round)" '300000 new'
    done
    stop
}

daemon_holds_for_jobs() {
    mkdir tree other
    # churn DIRECTORY OPTION...: prints the waits of a job that lets the daemon change the directory.
    churn() { start "${@:2}" $peers build "churn('$1')" > /dev/null; count_waits /$1; }
    run $peers build 1 > /dev/null
    (($(churn tree) >= 60))
    (($(churn tree --own tree) < 30))
    (($(churn other --own tree) >= 60))

    # The daemon may be working for a job that has promised nothing.
    stay plain
    (($(churn tree --own tree) >= 60))
    stop
}

daemon_holds_nothing_alone() {
    configure 'own = ["tree"]'
    mkdir tree
    start $peers build 'churn("tree")' > /dev/null
    count_waits /tree > count
    (($(< count) < 30))
    run $peers build 'churn_later("tree")' > /dev/null

    await has_jobs 1
    local daemon=$(ps_json 'jobs[0]["pid"]')
    waits() { afield explain $daemon | awk '$4 ~ "/tree" { sum += $1 } END { print sum + 0 }'; }
    local before=$(waits)
    touch go; await test -e churned
    (($(waits) - before >= 60))
    stop
}

daemons_and_queue() {
    for _ in $(seq $(nproc)); do run --queue sh -c 'setsid sleep 1000 > /dev/null 2>&1 &'; done
    run --queue true
    await has_jobs $(nproc)
    stop
}

listing() {
    run $peers build 1 > /dev/null
    stay shared; shared=$job
    start --no-project --contain $peers server 7005
    await test -e listening-7005
    await run grep -qx sleep /proc/$(cut -d' ' -f3 shared)/comm
    await has_jobs 3

    afield ps > table
    grep -Eq -- '- [0-9]+ \[port 7001\] python3 .* build 1$' table
    grep -Eq -- '- [0-9]+ \[port 7005\] python3 .* server 7005$' table
    grep -q -- "- $(cut -d' ' -f3 shared) sleep 1000$" table
    equal "$(grep -cF '[contained in work]' table) $(grep -cF '[contained]' table)" '2 1'
    equal "$(grep -c 'left running by: .* build 1$' table) $(grep -c 'left running' table)" '1 1'
    equal "$(ps_json 'sorted([port for member in it["processes"] for port in member["ports"]] for it in jobs)')" '[[], [7001], [7005]]'
    equal "$(ps_json '{it["container"]["project"] for it in jobs if it["container"]}')" "{'$PWD'}"

    fails 125 'not a job that runs in a container' afield stop $$
    afield stop $shared; ends_with 143 $shared
    equal "$(ps_json '[it["pid"] for it in jobs]')" "[$job]"
    equal "$(afield stop)" 'the project has no container running, so there is nothing to stop'
    afield stop $job; ends_with 143 $job
    fails 125 'no afield.toml' env -C / afield stop
    is_idle
}

shared_memory() {
    start sh -c 'touch ready; until [ -e go ]; do sleep 0.02; done' 2> last
    await test -e ready
    fails 0 '"result" in its own /dev/shm; once' run sh -c 'echo 42 > /dev/shm/result'
    equal "$(run true 2>&1)" ''
    touch go; wait $job
    local copy=$(grep -o '/.afield/kept/[0-9a-f]*' message)
    grep -q $copy last
    equal "$(run cat $copy/result)" 42
}

changes_behind_a_volume() {
    touch CMakeLists.txt
    configure 'volumes = ["build"]' 'copy = ["build/*.h"]'
    stay first
    for change in 'run touch build/copied.h; files=copied.h' 'rm -r build; files=' 'touch build/own'; do
        eval "$change"
        equal "$(run sh -c 'uname -n; ls build' | xargs)" "$(cut -d' ' -f1 first)${files:+ $files}"
    done
    stop
}

shared_locks() {
    TMPDIR=$(mktemp -d -p /tmp)
    export TMPDIR
    echo 0 > count
    local add='for _ in 1 2 3 4 5; do flock "$TMPDIR/count.lock" sh -c "n=\$(cat count); sleep 0.03; echo \$((n + 1)) > count"; done'
    start sh -c "$add"
    local first=$job
    start sh -c "$add"
    await not grep -qx 0 count
    sh -c "$add"
    wait $first
    wait $job
    equal "$(< count)" 15

    # A daemon keeps the lock that it has inherited.
    run sh -c 'exec 9> "$TMPDIR/count.lock"; flock 9; setsid sleep 1000 > /dev/null 2>&1 &'
    not flock -n "$TMPDIR/count.lock" true
    stop
    flock "$TMPDIR/count.lock" true
    rm -r "$TMPDIR"
}

moved_module() {
    mkdir -p old/core/src new
    configure 'volumes = ["old/core/target"]'
    stay outside
    local outside=$job top=$PWD place inside=()
    for place in src target; do
        start sh -c "cd old/core/$place; touch $top/in-$place; exec sleep 1000" 2> "said-$place"
        inside+=("$job")
        await test -e "in-$place"
    done

    mv old/core old/renamed
    run true
    has_jobs 3
    mv old/renamed new/core
    for job in "${inside[@]}"; do ends_with 125 "$job"; done
    grep -q "moved $top/old/core to $top/new/core" said-src
    kill -0 "$outside"
    stop
}

ended_watch() {
    echo data > opened
    run python3 -Sc 'import ctypes; c = ctypes.CDLL(None); assert c.inotify_add_watch(c.inotify_init(), b".", 0x20) > 0'
    await is_idle
    start python3 -Sc 'for _ in range(100): open("opened").read()'
    count_waits /opened > count
    (($(< count) > 0 && $(< count) < 10))
}

language_server() {
    configure 'volumes = ["build"]'
    printf '#include "answer.h"\nint main(void) { return ANSWER; }\n' > main.c
    run sh -c 'echo "#define ANSWER 42" > build/answer.h; cat > build/compile_commands.json' \
        <<< "[{\"directory\": \"$PWD\", \"file\": \"main.c\", \"command\": \"cc -Ibuild -c main.c\"}]"

    equal "$(python3 -S editor.py afield run --on "$node" clangd --background-index=false)" '0 /build/answer.h'
    # At home, the header and the macro are missing.
    test "$(python3 -S editor.py clangd --background-index=false)" -gt 0
}

# A coding agent starts several commands at once, reads each one's output to its end, and kills those that take too long.
agents_calls() {
    call() { setsid afield run --on "$node" "$@" < /dev/null 2>&1 | cat; }
    equal "$(call sh -c 'setsid sleep 1000 < /dev/null > /dev/null 2>&1 & echo $! > daemon; echo started')" started

    for signal in TERM KILL; do
        setsid afield run --on "$node" sh -c 'sleep 1000 & echo $! > $0; wait' $signal < /dev/null > /dev/null 2>&1 &
        local slow=$! calls=()
        await test -s $signal
        for number in 1 2 3 4; do call sh -c 'echo $0; echo $0 >&2' $number > output$number & calls+=($!); done
        kill -$signal -- -$slow
        ends_with $((128 + $(kill -l $signal))) $slow

        for job in ${calls[@]}; do wait $job; done
        equal "$(cat output? | xargs)" '1 1 2 2 3 3 4 4'
        await run test ! -e /proc/$(< $signal)
        run kill -0 $(< daemon)
    done
    stop
}

gradle_locks() {
    export GRADLE_USER_HOME=$PWD/user
    mkdir -p user/caches/journal-1 other
    cp afield.toml other; (cd other; afield init --approve > /dev/null)
    ln -s /bin/true gradlew
    local hold='import fcntl, signal; file = open("user/caches/journal-1/journal-1.lock", "w"); fcntl.lockf(file, fcntl.LOCK_EX); open("held", "w"); signal.pause()'

    fails 0 'daemon will keep locks' run ./gradlew build
    start python3 -Sc "$hold"
    await test -e held
    equal "$(run ./gradlew build 2>&1; cd other; run true 2>&1; run ../gradlew -g own 2>&1)" ''
    fails 0 "A daemon of $PWD holds the locks.*afield stop" env -C other afield run --on "$node" sh -c 'true;../gradlew build'
    stop

    rm held
    python3 -Sc "$hold" &
    await test -e held
    fails 0 'A daemon at home holds the locks.*gradle --stop' run ./gradlew build
    kill $!
}

real_sccache() {
    export SCCACHE_DIR=$PWD/cache
    echo 'int f(void) { return 42; }' > f.c
    for _ in 1 2; do rm -f f.o; run sccache cc -c f.c -o f.o; test -s f.o; done
    run sccache --show-stats | grep -Ex 'Cache hits +1' > /dev/null
    afield ps | grep -F '[port 4226]' > /dev/null
    stop
}
