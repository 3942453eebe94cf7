$AF python3 memory.py hold > held &
pid=$!
afield=${AF%% *}
reach() { await test -e "step$1"; }

reach 1
[ -z "$AF" ] || $afield move $pid node2 > /dev/null
touch go1
reach 2
[ -z "$AF" ] || $afield move $pid home > /dev/null
touch go2 go3
wait $pid
echo $?
cat held
