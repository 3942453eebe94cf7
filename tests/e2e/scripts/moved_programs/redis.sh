$AF redis-server --port $PORT --save '' --appendonly yes > log 2>&1 &
p=$!
await eval 'redis-cli -p $PORT ping > log2 2>&1'
python3 clients.py &
c=$!
wander
wait $c
redis-cli -p $PORT shutdown
wait $p
echo $?
rm -r log log2 appendonlydir
