$AF python3 -m ipykernel_launcher -f $PWD/kernel.json > log 2>&1 &
p=$!
await test -s kernel.json
python3 notebook.py $p &
c=$!
await test -e ready
PAUSE=0.5 wander
wait $c || cat log
kill $p
wait $p
echo $?
rm log kernel.json
