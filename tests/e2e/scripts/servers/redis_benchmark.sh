redis_up "$AF"
redis-benchmark -p $PORT -n 5000 -c 20 -q -t ping,set,get,lpush,lrange_100 |
    sed 's/: .* requests/ requests/; s/,.*//' | tr '\r' '\n' | grep -a 'per second' | cut -d: -f1 | sort -u
redis-benchmark -s $PWD/socket -n 20000 -P 16 -c 10 -q -t set,get > /dev/null
echo $?
$AF redis-benchmark -p $PORT -n 1000 -c 10 -q -t set > /dev/null
echo $?
redis dbsize
redis subscribe ch > subscribed 2> /dev/null &
W=$!
await eval 'redis pubsub numsub ch | grep -q ^1'
redis publish ch one
redis publish ch two
redis publish ch three
redis client kill type pubsub
wait $W
cat subscribed
redis shutdown
wait
rm -rf subscribed log appendonlydir
