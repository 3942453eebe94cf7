# Another process stops the child of a sleeping parent. The child must stop writing, and resume after SIGCONT.
$AF sh -c 'sh -c "echo \$\$ > ready; while :; do echo >> log; done"; echo $?' 2> /dev/null &
until [ -s ready ] && [ -s log ]; do sleep 0.01; done
child=$(cat ready)
kill -STOP $child
until size=$(wc -c < log); sleep 0.3; [ $(wc -c < log) = $size ]; do :; done
kill -CONT $child
until [ $(wc -c < log) != $size ]; do sleep 0.01; done
kill $child
wait
rm ready log
