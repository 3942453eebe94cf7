agent() { afield agent status --json | sed -n 's/^  "pid": \([0-9]*\).*/\1/p'; }
run="afield run --on $node"

# hold [PREFIX...]: keeps the agent in use until `release`.
hold() {
    mkfifo begun gate
    "$@" $run sh -c ': > begun; read x < gate' & held=$!
    # Wait for the guest's close too, or a later reader of the FIFO could get this end of file.
    cat begun
}
release() { echo > gate; wait $held; rm begun gate; }

# says STATUS TEXT COMMAND...: the command ends with this status, says TEXT, and names the remedy.
says() {
    local status=0
    "${@:3}" 2> said || status=$?
    cat said >&2
    [ $status = $1 ]
    grep -q "$2.*afield agent stop" said
}

an_idle_agent_is_replaced() {
    $run true
    for way in --stay --contain --summary; do
        [ "$(with $own 4242 $run $way cat team/data)" = data ]
        if $run $way cat team/data; then false; fi
    done
    with 4242 $own $run --contain touch made
    [ "$(stat -c %g made)" = 4242 ]

    # Neither the order nor a repeated primary group matters.
    with $own 4242,4243 $run true
    local before=$(agent)
    with $own 4243,$own,4242 $run true
    [ "$(agent)" = $before ]

    with $own 4242 $run --spread true
    [ "$(agent)" != $before ]
}

parallel_jobs_agree_on_a_successor() {
    $run true
    local jobs=()
    for _ in 1 2 3 4 5 6; do with $own 4242 $run cat team/data >> seen & jobs+=($!); done
    for job in "${jobs[@]}"; do wait $job; done
    [ "$(grep -c data seen)" = 6 ]
}

a_busy_agent_refuses() {
    hold with $own 4243
    local before=$(agent)
    says 125 'lacks your group 4242; it has group 4243' with $own 4242 $run touch made
    says 125 "primary group is $own, and yours is 4243" with 4243 $own $run --contain touch made
    [ ! -e made ]

    # A spread job stays at home.
    says 0 'lacks your group 4242' with $own 4242 $run --spread cp team/data copy

    with $own 4242 python3 -c 'print(flush=True); import signal; signal.pause()' > begun &
    read < begun
    local process=$(pgrep -P $!)
    says 125 "groups are $own 4242" afield move $process $node
    kill $process

    [ "$(agent)" = $before ]
    release
}

an_agent_in_the_foreground_stays() {
    afield agent run & local process=$!
    await eval '[ "$(agent)" = $process ]'
    says 125 'started by hand' with $own 4242 $run true
    afield agent stop
    wait $process
}

limits_do_not_outlast_their_command() {
    local limited=(prlimit --fsize=1000000) filtered=(deny '')
    "${limited[@]}" $run true
    $run sh -c 'head -c 2000000 /dev/zero > large'

    # A caller with more restrictions keeps the agent.
    local before=$(agent)
    "${limited[@]}" "${filtered[@]}" $run true
    [ "$(agent)" = $before ]

    afield agent stop
    hold "${limited[@]}" "${filtered[@]}"
    says 0 'seccomp filter that you lack; it has a lower limit on file size' $run true
    release
}

landlock_is_neither_escaped_nor_inherited() {
    $run true
    if landlocked $run mkdir escaped; then false; fi
    landlocked $run touch allowed
    $run mkdir free

    hold
    says 125 'outside your sandbox' landlocked $run mkdir escaped
    release
    hold landlocked
    says 125 'in a sandbox that you are not in' $run true
    release
    [ ! -e escaped ]
}
