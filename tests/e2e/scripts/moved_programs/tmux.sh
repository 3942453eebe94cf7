t() { tmux -S socket -f /dev/null "$@"; }
tmux -S socket -f /dev/null -D &
p=$!
await eval 't -N has 2>&1 | grep -q "no current"'
t new -d 'tee typed | sed -u s/^/got/'
to_node
{
    for ((i = 1; ; i++)); do
        t send $i Enter
        await eval 't capturep -p | grep -qx got$i'
        [ ! -e enough ] || break
    done
    t send last Enter
    await grep -q last typed
    {
        seq $i
        echo last
    } | cmp - typed
    echo $?
} &
c=$!
wander
wait $c
t kill-server
wait $p
echo $?
rm -f typed socket
