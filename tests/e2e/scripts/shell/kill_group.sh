set -m
(
    sleep 60 &
    sleep 60 &
    wait
) &
await eval '[ $(pgrep -g $! -c sleep) = 2 ]'
kill -TERM -- -$!
wait $!
echo $?
