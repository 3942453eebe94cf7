launcher '[scheduling]' 'compute_at_home = false'
afield run -- true 2> refusal && exit 1
grep compute_at_home refusal

touch queued
echo 'int a;' > a.c
# A signal ends a program that waits for a node, although its shell had a handler. The handler would still take one that
# comes during a search of PATH, or before the supervisor has the call. It receives calls in order, so `env` rules that out.
signal='until grep -q seccomp /proc/$$/wchan; do sleep 0.05; done; env true; kill $$'
afield run --spread -- sh -c "trap : TERM; ($signal) & exec $(command -v gcc) -c a.c" || [ $? = 143 ]

afield run --spread -- bash -c '(until [ -e end ]; do :; done) & echo $! > worker; gcc -c a.c; wait $!' &
job=$!
await eval 'afield log | grep -q "frozen until a node"'
grep 'State:.*tracing stop' /proc/$(cat worker)/status
[ ! -e a.o ]

rm queued
await is_on "$(cat worker)" cluster
touch end
wait $job
[ -e a.o ]
afield log | grep -E ' start .* on cluster.*gcc'
