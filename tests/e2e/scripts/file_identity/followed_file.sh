# `tail -F` takes a file whose device number has changed for a new one, and prints it again.
set -e
echo first > log
$AF tail ---disable-inotify -s 0.01 --max-unchanged-stats=0 -F log > out &
until grep -qs first out; do sleep 0.02; done
[ -z "$AF" ] || ${AF%% *} move $! home > /dev/null
for line in second third; do
    echo $line >> log
    until grep -q $line out; do sleep 0.02; done
done
kill $!
cat out
