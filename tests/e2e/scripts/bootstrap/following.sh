# shellcheck shell=bash
# A session that outlasts changes at home. Each of the last functions is a test.
set -ex
export AFIELD_TEST_SHORT_TIMERS=settling,idle-descriptors AFIELD_LINK_GRACE_SECONDS=600
top=$PWD
# shellcheck disable=SC2034
on_failure='tail -n 40 "$top/said" "$top/sshd.log" "$AFIELD_RUNTIME_DIR/agent.log"'
# This saves the first upload.
copy=afield/node-$(sha256sum < "$(command -v afield)" | cut -c 1-64)
install -D "$(command -v afield)" "cache/$copy"
cat > tools/sh <<'END'
#!/bin/sh
[ ! -e "$HOME/offline" ] || exit
echo $$ > "$HOME/bridge"
exec /bin/sh "$@"
END
chmod +x tools/sh

run() { afield run --stay --on "$URL" "$@" < /dev/null; }
cut_link() { kill -KILL "$(cat "$top/bridge")"; }

start_job() {
    rm -f begun go
    afield run --stay --on "$URL" "$@" sh -c 'exec > begun; uname -n; until [ -e go ]; do sleep 0.05; done' < /dev/null &
    job=$!
    await test -s begun
}
finish_job() { touch go; wait $job; }

# log_in NAME [KEY]: starts an ssh-agent, as a login at home does.
log_in() {
    export SSH_AUTH_SOCK=$top/$1
    ssh-agent -D -a "$SSH_AUTH_SOCK" > /dev/null &
    keys=$!
    await sh -c 'ssh-add -l | grep -q .'
    [ $# = 1 ] || ssh-add -q "$2"
}
end_keys() { kill "$1"; wait "$1" || :; }

has_no_open_files() {
    local agent
    agent=$(afield agent status | sed -n 's/^agent \([0-9]*\) .*/\1/p')
    [ -n "$agent" ] && ! readlink /proc/"$agent"/task/*/fd/* | grep -m 1 "^$top/disk"
}

ssh_agents() {
    mv key secret
    log_in morning secret
    run true
    end_keys $keys

    # A later job without an agent does not displace the one that runs.
    log_in noon secret
    start_job
    SSH_AUTH_SOCK='' run true
    cut_link
    finish_job

    # The latest agent lacks the key.
    noon=$keys
    start_job
    log_in other
    run true
    cut_link
    finish_job
    end_keys $keys

    # A job waits for a login, which the next job's agent allows.
    SSH_AUTH_SOCK=$top/noon start_job
    end_keys $noon
    cut_link
    await eval 'afield nodes "$URL" | grep "afield node login"'
    log_in evening secret
    run true
    finish_job
    end_keys $keys
}

# Starts a job whose session needs the ssh-agent `morning`. Each later ssh creates `called`, and can be held.
watch_logins() {
    export AFIELD_TEST_PAUSE_POINTS=$top/points
    cat > hook <<'END'
: > "${0%/*}/called"
if [[ -e ${0%/*}/pattern && "$SSH_AUTH_SOCK $*" = $(< "${0%/*}/pattern") ]]; then
    mv "${0%/*}/pattern" "${0%/*}/held"
    . "$HELPERS"; await not test -e "${0%/*}/held"
fi
END
    sed -i '1r hook' ssh

    mv key secret
    log_in morning secret
    start_job
}

# hold_ssh PATTERN: the next ssh whose socket and arguments match creates `held`, and waits until that is removed.
hold_ssh() { echo "$1" > next; mv next pattern; }

# Runs a job that joins the session while an ssh is held.
run_past_held_ssh() {
    afield pause-point hold agent-start
    run true &
    afield pause-point await agent-start
    afield pause-point release agent-start
    rm held
    wait $!
}

during_rejected_login() {
    watch_logins
    hold_ssh '*BatchMode*'
    end_keys $keys
    cut_link
    await test -e held

    log_in noon secret
    run_past_held_ssh
    finish_job
    end_keys $keys
}

during_second_choice() {
    watch_logins
    morning=$keys
    log_in other
    run true
    hold_ssh '*/morning *BatchMode*'
    cut_link
    await test -e held

    run_past_held_ssh
    finish_job
    end_keys $keys
    end_keys $morning
}

before_barred_attempt() {
    watch_logins
    end_keys $keys
    cut_link
    await eval 'afield log | grep "afield node login"'
    afield pause-point hold agent-reconnect
    afield pause-point await agent-reconnect

    # The agent knows the job's environment when it reads the changed configuration.
    log_in noon secret
    touch config
    hold_ssh '* -G *'
    run true &
    await test -e held

    rm called
    afield pause-point release agent-reconnect
    await test -e called
    rm held
    wait $!
    finish_job
    end_keys $keys
}

# Makes $top/other a second account, for lead_to.
add_account() {
    mkdir -p other/cache/afield
    ln "cache/$copy" "other/cache/$copy"
    sed "s|HOME=$top|&/other|g" sshd_config > other/sshd_config
    sed -i "1i Include $top/included/*" config
    mkdir included
}
lead_to() { echo "ProxyCommand /usr/sbin/sshd -i -f $1/sshd_config" > "$top/included/route"; }

former_machine() {
    add_account
    enter_project
    start_daemon
    lead_to "$top/other"
    run true 2> ../said
    grep 'now leads to another machine' ../said

    cut_link
    afield stop
    equal "$(cat saved)" data
}

routes() {
    add_account
    enter_project
    start_job

    # Another way to the same machine keeps the container.
    lead_to "$top"
    equal "$(run uname -n 2> ../said)" "$(cat begun)"
    not grep 'another machine' ../said

    # The running job stays where it is.
    lead_to "$top/other"
    run touch out/second 2> ../said
    grep 'now leads to another machine.*running jobs' ../said
    not grep 'shares the volume' ../said
    finish_job
    find ../other -name second | grep .

    # The session is idle.
    rm ../included/route
    run sh -c 'test ! -e out/second' 2> ../said
    grep 'now leads to another machine' ../said
    await eval '[ "$(afield agent status | grep -c "^node ")" = 1 ]'
}

enter_project() {
    mkdir project; cd project
    printf '%s\n' 'contain = "project"' 'volumes = ["out"]' > afield.toml
    afield init --approve
}

# Starts a daemon that has a lock among home's files.
start_daemon() {
    echo 'trap "echo data > saved; rm lock; exit" TERM; sleep 1000 & touch lock; wait' > daemon
    run sh -c 'setsid sh daemon > /dev/null 2>&1 &'
    await test -e lock
}

# shut_down NAME: sends SIGTERM to the agent, the deputies and the agent's children of that name. The agent finds them all at once.
shut_down() {
    local agent deputies
    agent=$(afield agent status | sed -n 's/^agent \([0-9]*\) .*/\1/p')
    deputies=$(afield ps | awk '/\[contained/ { print $1 }')
    # shellcheck disable=SC2046,SC2086
    { kill -STOP "$agent"; kill "$agent" $deputies $(pgrep -P "$agent" -x "$1" || :); kill -CONT "$agent"; }
    await not grep -qs '^State:.[^Z]' "/proc/$agent/status"
}

idle_at_shutdown() {
    export AFIELD_LOG=debug AFIELD_TEST_LONG_TIMERS=shutdown-reconnection,termination
    enter_project
    start_daemon
    # The daemon has a new deputy by now.
    local deputy
    deputy=$(afield ps | awk '/\[contained/ { print $1 }')
    await grep -q "idle jobs: $deputy\$" "$AFIELD_RUNTIME_DIR/agent.log"
    if [ "${1-}" = slow ]; then
        # The shutdown's signal is still pending when the agent sends its own, and continues the deputy.
        kill -STOP "$deputy"
        await grep -q '^State:.T' "/proc/$deputy/status"
    fi

    shut_down ssh
    equal "$(cat saved)" data
    test ! -e lock
    run true
    equal "$(afield ps --json)" '[]'
}

working_at_shutdown() {
    export AFIELD_TEST_LONG_TIMERS=shutdown-settling
    enter_project
    start_daemon
    # The job writes only to the volume, since the shutdown could lose home's answer to a write.
    afield run --on "$URL" sh -c 'cd out; mkfifo go; exec 3<> go; : > begun; read -r line <&3; echo $line > result' < /dev/null &
    job=$!
    await run test -e out/begun

    shut_down "$1"
    not wait $job
    run sh -c 'echo finished > out/go'
    await run grep finished out/result
    test ! -e saved
    afield recover --on "$URL" --end "$(afield ps | awk '/orphaned.*setsid/ { print $1 }')"
    afield stop
}

disks() {
    mkdir disk
    cd disk
    echo data > file

    # The session ends.
    start_job
    run cat file
    not has_no_open_files
    kill -KILL "$(cut -d ' ' -f 2 "$top"/cache/afield/node-*/daemon)" "$(cat "$top/bridge")"
    not wait $job
    await has_no_open_files

    # The session stays, in order to end a killed job's processes. The job has no child, which would outlive it.
    afield run --stay --on "$URL" sh -c 'exec sleep 1001' < /dev/null &
    job=$!
    await pgrep -fx 'sleep 1001'
    run cat file
    touch "$top/offline"
    cut_link
    kill -KILL $job
    await has_no_open_files
    pgrep -fx 'sleep 1001'
    rm "$top/offline"
    await not pgrep -fx 'sleep 1001'
    equal "$(run cat file)" data
}

domain_users() {
    for user in 'me@corp.example' 'CORP\me'; do
        not afield run --on "$user@${URL#ssh://}" true 2> said
        grep -F "ssh -l '$user' $URL true" said
        await eval 'tr -s "\\\\" < sshd.log | grep -F "Invalid user $user from"'
    done
}
