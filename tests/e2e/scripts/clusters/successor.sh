launcher '[scheduling]' 'compute_at_home = false'
afield run --stay --on cluster -- sh -c '(until [ -e end ]; do :; done; exit 4) & echo $! > child; wait $!' &
job=$!
await test -s child

touch queued
kill -USR1 "$(cat task.1)"
await requested 2

# A frozen process does not notice the file.
cpu() { cut -d ' ' -f 14,15 /proc/$(cat child)/stat; }
before=$(cpu)
touch end
afield move $job embedded 2> refusal && exit 1
grep frozen refusal
rm end
[ "$(cpu)" = "$before" ]

rm queued
await is_on $job cluster
await is_on "$(cat child)" cluster
touch end
status=0
wait $job || status=$?
[ $status = 4 ]
requested 2
