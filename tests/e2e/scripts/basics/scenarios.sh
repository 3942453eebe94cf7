set -eu
on_failure='cat err'
: > err

expect() { equal "$@"; }

# start OPTION...: starts a job on `node` that sums the numbers that `add` gives it. Its state is a variable and the
# offset of its output. It polls without `sleep`, so that it stays a single process.
start() {
    afield run --stay --on node "$@" -- sh -c '
        sum=0 step=0
        echo $sum
        until [ -e enough ]; do
            [ -s number$step ] || continue
            read number < number$step
            sum=$((sum + number)) step=$((step + 1))
            echo $sum
        done' > out 2>> err &
    pid=$! step=0 sum=0
    await test -s out
}

add() {
    echo $1 > number$((step++))
    await grep -qx $((sum += $1)) out
}

# finish SUMS: ends the job, which must have printed each sum once.
finish() {
    : > enough
    wait $pid
    expect "$(xargs < out)" "$1"
}

# The daemon is stopped first, so that the job cannot start there again. Its children are the sessions.
lose_node() {
    $AS_NODE sh -c "kill -STOP $daemon; kill -KILL \$(cat /proc/$daemon/task/*/children) $daemon"
}

tour() {
    start
    for place in node2 home node; do
        afield move $pid $place | grep "^moved $pid .* to $place:"
        add 5
    done
    finish '0 5 10 15'
}

restored() {
    start
    add 3
    afield checkpoint $pid --exit -o saved
    wait $pid || expect $? 137
    # Only a job that starts again would read this.
    echo 100 > number0

    afield restore saved --on $1 2>> err &
    pid=$!
    add 4
    finish '0 3 7'
}

resumed() {
    start --checkpoint-every 1h
    await compgen -G "$AFIELD_RUNTIME_DIR/resume.$pid.[0-9]*"
    add 3

    lose_node
    await grep -q 'resuming .* on node2' err
    add 4
    finish '0 3 7'
}

retried() {
    start --retry 1
    add 3

    lose_node
    await grep -q again err
    add 4
    finish '0 3 7'
}

protected() {
    mkdir -p tree/{secret,fixed}
    echo old | tee tree/secret/key > tree/fixed/file
    afield run --on node --hide tree/secret --read-only tree/fixed sh -c '
        ls tree
        cat tree/secret/key || echo hidden
        echo new > tree/fixed/file || echo refused
        cp tree/fixed/file copy' > out
    expect "$(cat out tree/fixed/file copy | xargs)" 'fixed hidden refused old old'
}

scratch() {
    mkdir tree
    echo old | tee tree/edited > tree/removed
    afield run --on node --scratch sh -c 'cd tree; echo new | tee edited > added; rm removed'
    expect "$(cd tree; grep . * | xargs)" 'edited:old removed:old'

    afield changes --keep
    expect "$(cd tree; grep . * | xargs)" 'added:new edited:new'
}

audited() {
    touch source unused
    afield run --on node --audit log cp source copy
    grep "$PWD/source" log | grep '"read"'
    grep "$PWD/copy" log | grep '"write"'
    expect "$(grep -o "$PWD/unused" log | wc -l)" 0
}

file_lock() {
    local count='for i in $(seq 10); do flock lock sh -c "read n < counter; echo \$((n + 1)) > counter"; done' pids=()
    echo 0 > counter
    for place in home node node2; do
        afield run --on $place sh -c "$count" &
        pids+=($!)
    done
    for pid in "${pids[@]}"; do wait $pid; done
    expect "$(< counter)" 30
}
