# Scenarios for slow links, many nodes and long queues: `bash scenarios.sh FUNCTION [ARGUMENT]`, in an empty directory
# and with `afield` on the path. A scenario fails at its first failing command.
set -e
trap 'set +e; exec 2> /dev/null; afield agent stop --force; kill $(jobs -p); wait' EXIT

has_lines() { (($(wc -l < $1) >= $2)); }
field() { afield "${@:2}" --json | sed -n "s/.*\"$1\": *\([0-9]*\).*/\1/p"; }
on_node() { XDG_CONFIG_HOME=$PWD/$1 XDG_CACHE_HOME=$PWD/$1 AFIELD_RUNTIME_DIR=$PWD/$1/run exec afield "${@:2}"; }
# start_node NAME [BYTES-PER-SECOND]
start_node() {
    (on_node $1 trust admit "$(afield key --fingerprint)" --options priority=normal,cpus=1)
    on_node $1 node --listen 127.0.0.1:0 > $1.log &
    await test -s $1.log
    local address=$(sed -n 's/^listening on //p' $1.log)
    if [ "$2" ]; then
        afield bench-delay 127.0.0.1:0 $address 1000 $2 > $1.relay &
        await test -s $1.relay
        address=$(< $1.relay)
    fi
    afield trust add $1 $address "$(on_node $1 key --fingerprint)"
}
# warm_up COMMAND...: the node caches the program, and both sides measure the link's rate.
warm_up() { afield run --stay --on far sh -c '"$@"; seq 20000 | dd of=first bs=1M iflag=fullblock conv=fsync' sh "$@"; }
# carries FIELD CONDITION COMMAND...: the bytes that cross the link, in percent of the file `text`, meet CONDITION.
carries() {
    local before=$(field $1 ps --links)
    "${@:3}"
    local percent=$((($(field $1 ps --links) - before) * 100 / $(stat -c %s text)))
    echo "$percent%: ${*:3}"
    ((percent $2))
}

files_are_compressed_on_a_slow_link() {
    start_node far 4000000
    seq 1500000 > text
    warm_up cksum /dev/null
    carries bytes_out '< 60' afield run --stay --on far sh -c 'cksum < text > sum'
    cksum < text | cmp sum
    carries bytes_in '< 60' afield run --stay --on far sh -c 'seq 2 1500000 > written'
    seq 2 1500000 | cmp written
    # The compressed length of a stream could reveal secrets in it.
    piped() { afield run --stay --on far seq 200000 | cmp <(seq 200000); }
    carries bytes_in '>= 11' piped
}

moves_are_compressed_on_a_slow_link() {
    start_node far 4000000
    seq 2500000 > text
    warm_up perl -e 1
    perl -e 'sysread STDIN, $text, -s STDIN; mkdir "ready"; select $_, $_, $_, 0.05 until -e "end"; print $text' \
        < text > copy & job=$!
    await test -e ready
    carries bytes_out '< 60' afield move $job far
    carries bytes_in '< 60' afield move $job home
    touch end; wait $job
    cmp text copy
}

nodes_share_the_descriptors_of_the_agent() {
    for node in n{1..4}; do start_node $node; done
    mkdir files; for file in files/{1..250}; do echo > $file; done
    ulimit -n 1024
    for node in n{1..4}; do (($(checked afield run --stay --on $node cat files/* | wc -l) == 250)); done
}

many_spread_jobs_leave_the_agent_responsive() {
    start_node n1
    afield run --on n1 true
    for _ in {1..300}; do afield run --spread sh -c 'echo; exec sleep 600' & done > started
    await has_lines started 300
    afield run --on n1 true
    afield agent status
}

# On a busy machine, the supervisor's helper process may not run for a long time.
a_slow_helper_loses_no_signal() {
    start_node n1
    afield run --spread sh -c 'trap "mkdir ended; exit" TERM; while :; do sleep 0.05; : > ready; done' & job=$!
    await test -e ready
    await pgrep -P $job -x afield-signals
    kill -STOP $(pgrep -P $job -x afield-signals)
    kill $job
    await test -e ended
}

the_queue_holds() {
    local count=$1 waiting=()
    start_node n1
    afield run --queue --on n1 sh -c ': > ready; exec sleep 3600' & first=$!
    await test -e ready
    # The queue may use three quarters of the agent's descriptors.
    prlimit --nofile=$((count / 3 * 4)) --pid $(field pid agent status)
    for number in $(seq $count); do afield run --queue --on n1 touch ran$number & waiting+=($!); done 2>> said
    await has_lines said $count
    (($(grep -c '^afield: queued (position' said) == count))
    time (($(checked afield queue | grep -c ' touch ran') == count))
    grep -E 'VmRSS|Threads' /proc/$(field pid agent status)/status
    afield run --queue --on n1 true 2> refused || (($? == 125))
    grep "the queue is full ($count jobs)" refused
    time afield run --on n1 true
    afield queue priority ${waiting[-1]} 1
    kill $first 2> /dev/null
    await test -e ran$count
    await test -e ran1
}

"$@"
