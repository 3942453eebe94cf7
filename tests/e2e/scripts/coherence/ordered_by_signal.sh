echo 1 > f
rm -f n
($AF bash -c '
    trap told=1 USR1
    cat f f
    ls d d
    echo $$ > pid
    while [ ! -e stop ]; do
        if [ "$told" ]; then
            told=
            cat f
            ls d
            cat d/g
            echo looked
        fi
        sleep 0.05
    done' > out) &
await test -s pid
for i in 2 3 4; do
    echo $i > n
    mv n f
    echo more >> d/g
    touch d/n$i
    kill -USR1 $(cat pid)
    await eval '[ $(grep -c looked out) = $((i - 1)) ]'
done
touch stop
wait
cat out
rm -r d pid
