# shellcheck shell=bash disable=SC2016,SC2154
# How the processes of a container end, and which terminals they get. Each function is a test, and may use the helpers of projects.sh.

# `sh server NAME` saves when it gets a signal, with another program and not at once. A new child of sh would lose a trapped signal.
cat > server <<'END'
sleep 1000 &
trap 'echo TERM >> $1.signals; ending=1' TERM
trap 'echo HUP >> $1.signals; ending=1' HUP
echo $$ > $1.pid; mv $1.pid $1.up
until [ "$ending" ]; do wait $! || sleep 0.02; done
sleep 0.1 && cp $1.signals $1.saved
END
printf '%s\n' '#!/bin/sh' 'exec python3 -S terminals.py "$@"' > terminal
chmod +x terminal

are_up() { for name; do await test -s "$name.up"; done; }
have_saved() { for name; do equal "$name $(cat "$name.saved" "$name.signals" | xargs)" "$name TERM TERM"; done; }
has_exited() { ! grep -qs '^State:.[^Z]' "/proc/$1/status"; }

# open_shell LINE...: types these into a contained shell, on a terminal that is closed once the file `close` exists.
open_shell() {
    rm -f close history
    echo "PS1='inner> '; HISTFILE=$PWD/history" > rc
    ./terminal enter "${outer-}" "afield run --on $node bash --rcfile rc" "$@" > screen &
    terminal=$!
}

stop_reaches_every_process() {
    run sh -c 'setsid sh server left > /dev/null 2>&1 &'
    start --private-tmp sh server apart
    open_shell 'setsid sh server daemon > /dev/null 2>&1 &' 'sh server background &' 'sh server stopped &' @stopped.up \
        'kill -STOP $!; sh server foreground'
    are_up left apart daemon background stopped foreground

    afield stop
    have_saved left apart daemon background stopped foreground
    grep -q 'sh server foreground' history
    is_idle
    wait "$job" "$terminal"
}

stop_from_inside() {
    start --private-tmp sh server apart
    run sh -c 'setsid sh server left > /dev/null 2>&1 &'
    are_up apart left
    fails 125 'cannot reach the agent' run env AFIELD_RUNTIME_DIR="$PWD/none" afield stop
    run afield stop
    await is_idle
    have_saved apart left
    wait "$job"
}

stop_with_a_pid() {
    stay named
    local named=$job
    stay other

    fails 0 'also ending 1 other job .*kill PID' afield stop "$named"
    equal "$(awk '/^  / { print $1, $2 }' message)" "$job sh"
    ends_with 143 "$named"
    ends_with 143 "$job"
}

stop_after_the_exit() {
    afield pause-point hold relay-end
    start sh -c 'exit 3'
    afield pause-point await relay-end

    # Within a container, the command does not wait. Its signal has the time of another job to arrive.
    run --no-project --contain env -u AFIELD_TEST_PAUSE_POINTS afield stop "$job"
    run --no-project --contain true
    afield pause-point release relay-end
    ends_with 3 "$job"
}

# during_a_handover STATUS ARGUMENT...: this command of afield can reach the daemon only through its new deputy.
during_a_handover() {
    afield pause-point hold deputy-start
    start sh -c 'setsid sh server daemon > /dev/null 2>&1 & exec sleep 1000'
    afield pause-point await deputy-start
    are_up daemon

    # The kernel merges the second SIGTERM with the pending one. SIGCONT follows it.
    kill "$job"
    afield "${@:2}" &
    local command=$!
    is_continued() { ((16#$(sed -n 's/^ShdPnd:.//p' "/proc/$job/status") >> ($(kill -l CONT) - 1) & 1)); }
    await is_continued

    afield pause-point hold init-finish
    afield pause-point release deputy-start
    afield pause-point await init-finish
    # The agent checks for new deputies at shorter intervals.
    sleep 0.1
    afield pause-point release init-finish

    await test -s daemon.saved
    wait "$command"
    have_saved daemon
    ends_with "$1" "$job"
}

stop_after_a_rename() {
    local top=$PWD
    for name in moved other; do
        mkdir $name
        (cd $name; configure; run sh -c "cd $top; setsid sh server $name > /dev/null 2>&1 &")
    done
    are_up moved other

    mv moved renamed
    env -C renamed afield stop
    have_saved moved
    test ! -e other.signals
    env -C other afield stop
}

# Starts daemons of each kind, and a job that would succeed if it were only terminated.
leave_daemons() {
    run sh -c 'setsid sh server left > /dev/null 2>&1 &'
    run --no-project sh -c 'setsid sh server plain > /dev/null 2>&1 &'
    start sh -c 'setsid sh server daemon > /dev/null 2>&1 & exec sh server first' 2> said
    are_up left plain daemon first
}

a_forced_stop() {
    leave_daemons
    afield agent stop --force
    have_saved left plain daemon first
    ends_with 125 "$job"
    grep -q 'the agent was stopped' said
}

a_shutdown() {
    leave_daemons
    local agent deputies
    agent=$(afield agent status --json | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p')
    read -r -a deputies <<< "$(ps_json '" ".join(str(it["pid"]) for it in jobs if it["container"])')"

    # The agent may be first with its signal.
    kill "$agent" "${deputies[@]}"
    await has_exited "$agent"
    have_saved left plain daemon first
    wait "$job" || equal $? 125
}

a_closed_terminal() {
    # The first has no shell at home, and the last passes no hangup on.
    for outer in '' 'bash --norc' 'dash -i'; do
        rm -f foreground.*
        open_shell 'sh server foreground'
        are_up foreground
        touch close
        wait "$terminal"
        await is_idle
        equal "$(sort -u foreground.signals)" HUP
        grep -q 'sh server foreground' history
    done
}

host_names() {
    stay first
    read -r host _ < first
    [[ $host = work-*.localhost ]]
    test "$(run --no-network uname -n 2> /dev/null)" != "$host"
    stop
    equal "$(run uname -n)" "$host"
    afield agent stop
    equal "$(run --no-network uname -n)" "$host"
}

controlling_terminals() {
    cat > job <<'END'
echo outer > /dev/tty
./terminal show sh -c 'echo inner > /dev/tty; echo inherited > "$(tty <&3)"' 3<&2 > inner
setsid -w sh -c 'echo detached > /dev/tty' 2>&1 | grep -c 'No such device' > detached
END
    for how in '' '| cat' '< /dev/null'; do
        rm -f inner detached
        ./terminal show sh -c "afield run --quiet --on $node sh job $how" > screen
        equal "$(cat screen inner detached | xargs)" 'outer inherited inner 1'
    done
}

terminal_names() {
    ./terminal serve S.gpg-agent &
    local agent=$!
    await test -S S.gpg-agent

    # The occupant comes first, since a job with a terminal makes the container reserve the number.
    cat > user <<'END'
tty
"$@" ./terminal occupy "$(tty)" < /dev/null > /dev/null 2>&1
"$@" sh -c 'tty; ./terminal ask S.gpg-agent'
afield stop > /dev/null 2>&1
"$@" sh -c 'tty; ./terminal ask S.gpg-agent; ./terminal show ./terminal ask S.gpg-agent'
END
    ./terminal show sh -e user afield run --quiet --on "$node" > screen
    read -r real substitute translated own asked inner <<< "$(xargs < screen)"
    equal "$own $asked $translated" "$real $real $real"
    [[ $inner = /* && ! -e $inner && $substitute = /dev/pts/* && ! -e $substitute ]]
    kill "$agent"
    stop
}

pane_numbers() {
    cat > user <<'END'
tty
"$@" --no-project --contain sh -c 'tty; ./terminal show tty'
"$@" sh -c 'setsid sleep 1000 < /dev/null > /dev/null 2>&1 & tty; ./terminal show tty'
END
    ./terminal show sh -e user afield run --quiet --on "$node" > screen
    read -r real own pane shared shared_pane <<< "$(xargs < screen)"
    equal "$own $shared" "$real $real"

    is_distant() { test "${1##*/}" -gt $((${real##*/} + 50)); }
    is_distant "$pane"
    is_distant "$shared_pane"

    # A job's terminal outlasts it, since another job has that open. Its number is not left free afterwards.
    cat > holder <<'END'
until [ -s name ]; do sleep 0.02; done
read -r init terminal < name
exec 3< "$terminal"
touch held
while [ -e "/proc/$init" ]; do sleep 0.02; done
exec 3<&-
touch released
exec sleep 1000
END
    start sh holder < /dev/null
    ./terminal show afield run --quiet --on "$node" sh -c 'echo $PPID $(tty) > name; until [ -e held ]; do sleep 0.02; done'
    await test -e released
    is_distant "$(run python3 -Sc 'import os; print(os.ttyname(os.openpty()[1]))' < /dev/null)"
    stop
}

key_boxes() {
    mkdir here there
    ./terminal serve here/S.keyboxd &
    local server=$!
    await test -S here/S.keyboxd
    equal "$(run ./terminal offer here/S.keyboxd 2>&1)" 'OUTPUT FD'
    kill "$server"

    run sh -c './terminal serve there/S.keyboxd > /dev/null 2>&1 &'
    await test -S there/S.keyboxd
    fails 0 'gpgconf --launch keyboxd. at home' run ./terminal offer there/S.keyboxd
    stop
}

a_passphrase() {
    ln -s "$(command -v python3)" pinentry-test
    open_shell 'tty > name; read -r line; echo "$line" > line' @prompting secret @answer public
    await test -s name
    setsid -w ./pinentry-test -S terminals.py prompt "$(< name)"
    await test -s line
    equal "$(cat answer line | xargs)" 'secret public'
    touch close
    wait "$terminal"
    await is_idle
}

two_tmux_servers() {
    export TMUX_TMPDIR=$PWD
    run tmux -f /dev/null new -d -s there 'sleep 1000' < /dev/null
    tmux -f /dev/null new -d -s here 'sleep 1000'
    local inside
    inside=$(tmux display -p '#{socket_path},#{pid},0')
    equal "$(TMUX=$inside run tmux ls -F '#S') $(tmux ls -F '#S')" 'there here'
    tmux kill-server
    stop
}
