mkdir d
mkfifo to from
# `test` asks for no attributes here, whose reply would tell the node anew that home watches the directory.
$AF bash -c 'while read x; do for i in 1 2; do for t in r w x; do test -$t d; printf $?; done; done; echo; done' < to > from &
exec 3> to 4< from
look() { echo >&3; read answer <&4; echo "$1: $answer"; }

look start
for mode in 000 500 300 600; do
    : > d/new; look created
    mv d/new d/$mode; look renamed
    chmod $mode d; look $mode
    chmod 700 d; look 700
    rm d/$mode; chmod $mode d; look "removed and $mode"
    chmod 700 d; look 700
done
exec 3>&-
wait
rm -r d to from
