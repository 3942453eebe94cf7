launcher '[scheduling]' 'compute_at_home = false'
afield run --on cluster --retry 1 -- sh -c ': > began; exec sleep 100' 2> retry &
retried=$!
afield run --on cluster --checkpoint-every 1s --checkpoint-file saved -- sleep 100 < /dev/null > /dev/null 2> resume &
resumed=$!
await test -e began -a -e saved

echo 'exit 1' > prolog
kill_node
wait $retried && exit 1
grep 'cannot run again.*compute_at_home' retry
wait $resumed && exit 1
grep 'cannot restore .*saved: node cluster' resume

afield run --on cluster --fallback -- touch ran 2> fallback && exit 1
grep 'not running at home.*compute_at_home' fallback
[ ! -e ran ]
