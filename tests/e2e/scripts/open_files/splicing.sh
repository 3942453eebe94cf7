# The program has found that splice works, and is moved while its output is full.
seq 400000 > input
mkfifo output
$BIN/open_files $route < input > output & pid=$!
exec 3< output
read line <&3
[[ $AF != *' run'* ]] || $BIN/afield move $pid node > /dev/null || exit
cksum <&3
wait $pid
