# Scenarios for drains, freezing, preemption and memory pressure: `bash scheduling.sh FUNCTION`, in an empty
# directory, with `afield` and `holder` on the path. A scenario fails at its first failing command.
set -e
declare -A pid node
on_failure='afield ps; afield queue; afield log | tail -n 80'
trap 'set +e; exec 2> /dev/null; afield agent stop --force; kill -9 $(jobs -p); wait' EXIT

fails_with() {
    local text=$1; shift
    not "$@" 2> error
    grep -- "$text" error || { cat error; false; }
}
on_node() { XDG_CONFIG_HOME=$PWD/$1 XDG_CACHE_HOME=$PWD/$1 AFIELD_RUNTIME_DIR=$PWD/$1/run exec afield "${@:2}"; }
# start_node NAME [ADMISSION-OPTIONS [ARGUMENT...]]
start_node() {
    (on_node $1 trust admit "$(afield key --fingerprint)" --options "priority=normal${2:+,$2}")
    on_node $1 node --listen 127.0.0.1:0 "${@:3}" > $1.log & node[$1]=$!
    await grep -qs '^listening on' $1.log
    afield trust add $1 "$(sed -n 's/^listening on //p' $1.log)" "$(on_node $1 key --fingerprint)"
    await afield run --on $1 true
}
# submit NAME 'HOLDER-ARGUMENTS' RUN-OPTION...
submit() { afield run --stay "${@:3}" holder $1 $2 & pid[$1]=$!; }
start() { submit "$@"; await test -s $1; }
finish() { for name; do touch $name.end; wait ${pid[$name]}; done; }
steps() { stat -c %s $1; }
has_more_steps() { (($(steps $1) > $2)); }
runs() { await has_more_steps $1 $(($(steps $1) + 2)); }
# stands_still NAME OTHER: NAME at most completes its step while OTHER makes many.
stands_still() {
    runs $2
    local before=$(steps $1)
    runs $2; runs $2
    not has_more_steps $1 $((before + 1))
}
listed() { afield ps | grep -E "^ *${pid[$1]}\b.*$2" > /dev/null; }
queued() { afield queue | grep -E "^ *${pid[$1]}\b.*$2" > /dev/null; }
ends_with() { local status=0; wait ${pid[$1]} || status=$?; ((status == $2)); }
# The anonymous memory, in MiB, of the holder NAME at home or below a node's daemon.
family() { echo $1; for child in $(pgrep -P $1 || true); do family $child; done; }
resident() {
    for process in $(family $$); do
        if grep -qsa "^holder.$1" /proc/$process/cmdline; then cat /proc/$process/status; fi
    done | awk '/^RssAnon/ { sum += $2 } END { print int(sum / 1024) }'
}

a_drain_saves_every_guest() {
    start_node n1
    start_node n2 memory=40M
    for name in a b c d e f g h i; do submit $name 8 --on n1; done
    submit group '4 shared' --on n1 2> said
    afield run --stay --on n1 bash -o pipefail -c 'holder piped 1 | cat | cat' & pid[piped]=$!
    for name in "${!pid[@]}"; do await test -s $name; done
    (on_node n1 node drain)
    afield ps | grep ' n2 '
    finish "${!pid[@]}"
    grep 'node n1 is shutting down' said
}

the_owner_limits_a_drain() {
    start_node n1 '' --drain-seconds 0
    start a 1 --on n1
    agent=$(afield agent status --json | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p')
    kill -STOP $agent; kill ${node[n1]}; wait ${node[n1]}; kill -CONT $agent
    ends_with a 125
    start_node n2
    start b '1 pinned' --on n2
    (on_node n2 node drain --timeout 1)
    ends_with b 125
}

a_drain_does_not_wait_for_a_dead_agent() {
    AFIELD_TEST_SHORT_TIMERS=drain-return start_node n1 volumes=yes
    mkdir volume
    start a 1 --on n1
    afield run --on n1 --contain --node-volume volume sh daemon.sh &
    await afield run --on n1 --node-volume volume test -e volume/up
    kill -KILL $(afield agent status --json | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p')
    (on_node n1 node drain)
    ends_with a 125

    on_node n1 node --listen $(sed -n 's/^listening on //p' n1.log) > again.log &
    await grep -qs '^listening on' again.log
    equal "$(afield run --on n1 --node-volume volume cat volume/data)" saved
}

stop_cancels_the_queued_jobs_of_its_project() {
    start_node n1 cpus=1
    echo 'contain = "project"' > afield.toml; afield init --approve
    start a 1 --on n1 --queue
    for name in b c; do submit $name 1 --on n1 --queue; await queued $name; done
    submit other 1 --on n1 --queue --no-project; await queued other

    equal "$(afield stop)" 'cancelled 2 queued jobs'
    ends_with a 143
    for name in b c; do ends_with $name 125; test ! -e $name; done
    await test -s other
    finish other
}

frozen_guests_survive_a_drain() {
    start_node n1
    start a 8 --on n1; start b '32 shared' --on n1; start clock 1 --on home
    afield freeze ${pid[a]}; afield freeze --to-disk ${pid[b]}
    (on_node n1 node drain)
    for name in a b; do await stands_still $name clock; afield thaw ${pid[$name]}; done
    finish a b clock
}

a_writing_process_moves_intact() {
    start_node n1
    start a 96 --on home
    for to in n1 embedded home; do afield move ${pid[a]} $to; done
    finish a
}

freezing_is_invisible_to_the_parent() {
    start_node n1
    start clock 1 --on home
    for machine in home n1; do
        name=on-$machine
        # With job control, the shell would return as soon as its child stops.
        afield run --stay --on $machine bash -c "set -m; holder $name 48 & echo \$! > child; wait \$!" & pid[$name]=$!
        await test -s $name -a -s child
        afield freeze $(< child)
        stands_still $name clock
        afield thaw $(< child)
        runs $name
        afield freeze --to-disk ${pid[$name]} | grep '2 processes'
        (($(resident $name) < 16))
        fails_with "together with process ${pid[$name]}" afield thaw $(< child)
        kill -USR1 $(< child)
        stands_still $name clock
        test ! -e $name.signalled
        afield thaw ${pid[$name]}
        await test -e $name.signalled
        fails_with 'not frozen' afield thaw ${pid[$name]}
        finish $name
        rm child
    done
    finish clock
    fails_with 'no such process' afield freeze ${pid[clock]}
}

frozen_jobs_can_be_killed() {
    start_node n1
    for machine in home n1; do
        for signal in 9 15; do
            start $machine-$signal 1 --on $machine
            afield freeze --to-disk $!
            kill -$signal $!
            ends_with $machine-$signal $((128 + signal))
        done
    done
}

a_failure_leaves_a_frozen_job_intact() {
    export XDG_STATE_HOME=$PWD/state
    start_node n1; start_node small memory=16M
    start a 32 --on n1; start b 8 --on home
    rm -rf state; touch state
    for name in a b; do fails_with 'keeps its memory' afield freeze --to-disk ${pid[$name]}; done
    rm state
    for name in a b; do afield freeze --to-disk ${pid[$name]}; done
    kill -USR1 ${pid[a]}
    fails_with 'limited to 16 MiB' afield move ${pid[a]} small
    listed a 'on disk'
    afield move ${pid[a]} embedded
    afield thaw ${pid[a]}
    await test -e a.signalled
    finish a
    afield agent stop
    finish b
}

a_job_gives_way_to_a_higher_priority() {
    start_node n1 cpus=1
    start low 1 --queue --on n1
    submit peer 1 --queue --on n1
    await queued peer ' n1 '
    runs low
    start high 1 --priority 5 --on n1
    queued low ' n1 +frozen'; listed low frozen
    stands_still low high
    fails_with 'given way' afield thaw ${pid[low]}
    finish high
    runs low
    test ! -e peer
    afield queue priority ${pid[peer]} 1
    await test -s peer
    afield queue remove ${pid[low]}
    ends_with low 143
    finish peer
}

a_job_gives_way_when_its_slice_is_used_up() {
    export AFIELD_SCHEDULING_SLICE_SECONDS=1
    start_node n1 cpus=1
    start a 1 --queue --on n1
    submit low 1 --priority=-1 --on n1
    start b 1 --queue --on n1
    await queued b frozen
    await queued a frozen
    test ! -e low
    finish a b low
}

a_job_gives_way_when_a_signal_needs_home() {
    start_node n1 cpus=1
    start a 1 --queue --on n1
    submit b 1 --queue --on n1
    await queued b
    # A handler runs on the node.
    kill -USR1 ${pid[a]}
    await test -e a.signalled
    runs a
    queued b
    kill -STOP ${pid[a]}
    await test -s b
    kill -CONT ${pid[a]}
    await queued a frozen
    stands_still a b
    finish b a
}

a_long_queue_refuses_jobs_beyond_its_limit() {
    start_node n1 cpus=1
    start a 1 --queue --on n1
    prlimit --nofile=400 --pid "$(afield agent status --json | sed -n 's/.*"pid": *\([0-9]*\).*/\1/p')"
    waiting=()
    for _ in {1..300}; do afield run --queue --on n1 true 2>> said & waiting+=($!); done
    # If the node is slow to report its load, a job prints its position again, followed by that reason.
    all_wait() { (($(grep -c 'queued (position' said) >= 300)) && (($(afield queue | grep -c ' true$') == 300)); }
    await all_wait
    (($(grep -c 'queued (position [0-9]* of [0-9]*)$' said || true) <= 300))
    fails_with 'the queue is full (300 jobs)' afield run --queue --on n1 true
    kill "${waiting[@]:3}"
    finish a
    for job in "${waiting[@]::3}"; do wait $job; done
}

memory_pressure_moves_guests_to_a_node_or_home() {
    start_node n1 memory=32M; start_node n2 memory=100M
    start small 4 --on n1
    start a 56 --on n1
    await listed a ' n2 '
    start b 120 --on n1
    await not listed b
    listed small ' n1 '
    finish small a b
}

memory_pressure_freezes_a_guest_that_fits_nowhere() {
    export AFIELD_SCHEDULING_RESERVE_BYTES=$((1 << 60))
    start_node n1 memory=64M
    start a 40 --on n1
    start b 30 --on n1
    await listed a 'on disk'
    stands_still a b
    finish b
    runs a
    listed a ' n1 '
    finish a
    for name in c d; do submit $name 80 --on n1; await listed $name 'on disk'; done
    kill ${pid[c]}
    ends_with c 143
    afield thaw ${pid[d]}
    finish d
}

a_guest_that_cannot_leave_is_killed_at_the_limit() {
    start_node n1 memory=32M
    submit a '64 pinned' --on n1 2> said
    ends_with a 137
    grep 'limited to 32 MiB.*cannot be moved' said
}

"$1"
