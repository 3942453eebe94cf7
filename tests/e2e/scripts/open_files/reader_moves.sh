seq 400000 > input
mkfifo ready go
$AF bash -c '$BIN/open_files direct < input | { read line; echo $BASHPID > ready; read line <&3; cksum; }; exit $PIPESTATUS' 3<> go &
read reader < ready
[[ $AF != *' run'* ]] || $BIN/afield move $reader home > /dev/null || exit
echo > go
wait $!
