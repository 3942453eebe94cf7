# Each request waits for its own grant, and the limit is not enforced.
launcher
echo 'number=$(wc -l < requests); echo $$ > job.$number; until [ -e grant.$number ]; do sleep 0.02; done' > prolog
printf '#!/bin/sh\nexec sh %s/launch\n' "$W" > srun
chmod +x srun
sed -i "s|^command.*|command = ['$W/srun', '--time=0:02']|" config.toml
touch grant.1

mkfifo gate
afield run --stay --on cluster -- sh -c '(read line < gate; exit 4) & echo $! > child; wait $!' &
job=$!
await test -s child
await requested 2

# The old node serves meanwhile.
afield run --stay --on cluster -- true
requested 2

touch grant.2
await test ! -e /proc/$(cat job.1)
is_on $job cluster
is_on "$(cat child)" cluster
afield log | tee log
[ "$(grep -cE " move +($job|$(cat child)) " log)" = 2 ]
echo > gate
status=0
wait $job || status=$?
[ $status = 4 ]
