# Each job.* forks $1 workers, which create started.PID and repeat a computation until the file `enough` exists.
work() {
    : > started.$BASHPID
    while for ((i = x = 0; i < 5000; i++)); do ((x = (x * 31 + i + $1) % 1000003)); done; [ ! -e enough ]; do :; done
    echo "$1 $x"
    exit $1
}
for ((n = 1; n <= $1; n++)); do work $n & pids[n]=$!; done
for n in ${!pids[@]}; do wait ${pids[n]}; echo "$n status $?"; done
