launcher 'count = 3' 'idle_seconds = 2'
sed -i s/priority=normal/priority=normal,cpus=1/ config.toml
mkfifo start finish
nodes() { [ "$(checked afield agent status | grep -c '^node cluster')" = $1 ]; }

afield run --spread -- bash -c '
    read line < start
    for i in $(seq $(($1 + 6))); do sh -c "until [ -e enough ]; do :; done" & done
    wait
    read line < finish' - "$(nproc)" &
job=$!

# A job that only waits gives back its first node, and has asked for no other.
await test -s task.1
await test ! -e /proc/$(cat task.1)
requested 1

touch queued
echo > start
await eval '[ "$(tail -n +2 requests | sort -u | xargs)" = "1 2 3" ]'
rm queued
await eval '! nodes 0'

touch enough
await nodes 0
echo > finish
wait $job
