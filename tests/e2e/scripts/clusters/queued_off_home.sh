printf '%s\n' '[scheduling]' 'compute_at_home = false' > config.toml
afield run --queue -- true 2> refusal && exit 1
grep compute_at_home refusal

# Home has free CPUs, and the node is pending.
launcher '[scheduling]' 'compute_at_home = false'
touch queued
afield run --queue -- touch plain 2> plain.log &
plain=$!
afield run --queue --spread -- touch spread 2> spread.log &
spread=$!
await grep queued plain.log
await grep queued spread.log
[ ! -e plain -a ! -e spread ]

rm queued
wait $plain
wait $spread
afield log | grep -E ' start .* on cluster.*touch plain'
