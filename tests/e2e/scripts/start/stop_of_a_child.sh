# Another process stops the child of a sleeping parent. The child must stop writing, and resume after SIGCONT.
$AF sh -c 'sh -c "echo \$\$ > ready; while :; do echo >> log; done"; echo $?' 2> /dev/null &
await eval '[ -s ready ] && [ -s log ]'
child=$(cat ready)
kill -STOP $child
await eval 'size=$(wc -c < log); sleep 0.3; [ $(wc -c < log) = $size ]'
kill -CONT $child
await eval '[ $(wc -c < log) != $size ]'
kill $child
wait
rm ready log
