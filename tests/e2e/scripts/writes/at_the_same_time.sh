for worker in 1 2 3 4 5 6; do
    for round in 1 2 3 4 5 6; do
        name=program-$worker-$round
        cp /bin/echo $name.new
        mv $name.new $name
        flock -n lock-$worker ./$name $name >>log || echo "$name failed"
        cmp /bin/echo $name
        rm $name
    done &
done
wait
sort -o log log
ls
