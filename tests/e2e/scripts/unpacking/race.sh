# Races a job that defers its changes against a second node, and a process that $third starts.
# Usage: race.sh ROUND SEED OPTION...
round=d$1 seed=$2
shift 2
worker="python3 -S race.py $round $seed"
$third $worker home > $round.won.home &
home=$!
afield run --stay --on node2 $worker second > $round.won.second &
second=$!
until [ -e $round.home -a -e $round.second ]; do sleep 0.01; done
afield run --stay "$@" $worker maker > $round.won.maker
wait $home
wait $second

seq -f "$round/%g" 0 119 | sort | diff - <(sort $round.won.*)
for role in home second maker; do
    for name in $(cat $round.won.$role); do
        if [ -L $name ]; then test $(readlink $name) = $role
        elif [ ! -d $name ]; then test $(< $name) = $role; fi
    done
done
test $(< $round/counter) = 9
test "$(cat $round/same.* $round/moved.*)" = $(printf 'same%.0s' {1..8}; printf 'moved%.0s' {1..8})
test $(ls $round | wc -l) = $((120 + 8 + 1 + 16))
