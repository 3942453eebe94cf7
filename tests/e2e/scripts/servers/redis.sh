redis_up "$AF"
redis set key value
redis get key
redis -s $PWD/socket incr n
for i in $(seq $((50 * SCALE))); do echo "set k$i $i$i$i"; done | redis | sort | uniq -c
head -c 3000000 /dev/zero | tr '\0' x | redis -x set large
redis strlen large
redis bgsave
await not eval 'redis info persistence | grep -q bgsave_in_progress:1'
redis info persistence | grep last_bgsave_status
redis bgrewriteaof
await not eval 'redis info persistence | grep -q rewrite_in_progress:1'
redis info persistence | grep last_bgrewrite_status
redis debug digest | tee before
redis dbsize
redis info server | grep -c process_id:$!
redis multi
redis eval 'return redis.call("get", KEYS[1])' 1 key
redis shutdown
wait $!
echo $?
redis-check-rdb dump.rdb | grep -c 'RDB looks OK'
redis_up
redis debug digest | cmp - before && echo intact
redis shutdown
wait $!
echo $?
rm -rf log before dump.rdb appendonlydir
