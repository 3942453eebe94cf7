# Idle sessions with a node on the user's own account. Each of the last functions is a test.
set -ex
export AFIELD_TEST_SHORT_TIMERS=settling,idle-agent AFIELD_LOG=info
# This saves the first upload.
install -D $(command -v afield) cache/afield/node-$(sha256sum < $(command -v afield) | cut -c 1-64)
printf '#!/bin/sh\necho $$ > "$HOME/bridge"\nexec /bin/sh "$@"\n' > tools/sh
chmod +x tools/sh

run() { afield run --on $URL "$@" < /dev/null; }
agent() { afield agent status | sed -n 's/^agent \([0-9]*\) .*/\1/p'; }
has_no_agent() { [ -z "$(agent)" ]; }
has_nodes() { [ $(checked afield agent status | grep -c '^node ') = $1 ]; }
count() { grep -c "$1" "$(readlink /proc/$(agent)/fd/2)" || :; }
has_rested() { [ $(count 'session rests') -ge $1 ]; }
logins() { grep -c 'Accepted publickey' sshd.log; }
has_no_ssh() { ! cat /proc/$(agent)/task/*/children | xargs -r ps -o stat= -p | grep -v Z; }
open_files() { for link in /proc/$(agent)/cwd /proc/$(agent)/task/*/fd/*; do readlink $link || :; done; }

outlasts() {
    # A late answer would cost a login.
    export AFIELD_TEST_LONG_TIMERS=waking-ping
    mkdir -p project/old; cd project
    echo one > changed; echo two > replaced; echo three > old/moved; echo four > first
    look='test -w . && cat changed replaced */moved second && ls'
    run $1 sh -c "ln first second && cat first && rm first && $look"
    afield run --on embedded true
    await has_rested 1
    # The agent's own idle time ends the other session.
    await has_nodes 1
    # A session leaves the list before it closes its files.
    await eval '[ -z "$(open_files | grep "^$PWD")" ]'

    echo five >> changed; echo six > new; mv new replaced; mv old new; : > added
    [ "$(run $1 sh -c "$look")" = "$(sh -c "$look")" ]
    cd ..
    [ $(logins) = 1 ]
    [ $(count 'session begins') = 2 ]
}

reconnects() {
    run --contain true
    await has_rested 1
    kill -KILL $(cat bridge)
    await has_no_ssh
    # An agent that reconnects by itself has done so by the time it is idle.
    afield run --on embedded true
    await has_nodes 1
    [ $(logins) = 1 ]
    echo one > file
    [ $(run --contain cat file) = one ]
    [ $(logins) = 2 ]

    # The connection dies silently.
    await has_rested 2
    stopped=$(cat bridge)
    kill -STOP $stopped
    echo two > file
    [ $(run --contain cat file) = two ]
    kill -KILL $stopped || :
    [ $(logins) = 3 ]
    [ $(count 'session begins') = 2 ]

    # The node restarts.
    await has_rested 3
    kill -KILL $(cut -d ' ' -f 2 cache/afield/node-*/daemon)
    await has_no_ssh
    [ $(run --contain cat file) = two ]
    [ $(logins) = 4 ]
    [ $(count 'session begins') = 3 ]
}

ends() {
    AFIELD_AGENT_IDLE_SECONDS_MAX=2 run true
    await has_no_agent

    run --hide $PWD/key true
    await has_no_agent

    AFIELD_TEST_SHORT_TIMERS=settling,idle-agent,working-day run true
    await has_no_agent

    # An upgrade replaces the program.
    cp $(command -v afield) older
    ./older run --on $URL true < /dev/null
    await has_rested 1
    rm older
    await has_no_agent
}
