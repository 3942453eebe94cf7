mkfifo go done
python3 turns.py peer $((8 * SCALE)) &
await test -s port
$AF python3 turns.py guest $((8 * SCALE)) $(cat port)
wait
rm go done port
