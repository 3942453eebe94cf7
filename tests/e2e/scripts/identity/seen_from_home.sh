$AF sleep 100 < /dev/null &
S=$!
await grep -q '^[0-9]* (sleep) S ' /proc/$S/stat
while
    shown=$(ps -o comm,args,stat,nice -p $S)
    [[ $shown = *' '[RD]* ]]
do sleep 0.01; done
echo "${shown/ Sl / S  }"
pgrep -x sleep | grep -cx $S
pidof sleep | tr ' ' '\n' | grep -cx $S
pkill -x -P $$ sleep
wait
echo $?
