# `tail -F` takes a file whose device number has changed for a new one, and prints it again.
set -e
echo first > log
$AF tail ---disable-inotify -s 0.01 --max-unchanged-stats=0 -F log > out &
await grep -qs first out
[ -z "$AF" ] || ${AF%% *} move $! home > /dev/null
for line in second third; do
    echo $line >> log
    await grep -q $line out
done
kill $!
cat out
