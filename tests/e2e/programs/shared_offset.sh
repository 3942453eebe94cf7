# Seeks on inherited files, whose offsets are shared with home. Runs at home, in an empty directory.
set -e
mkfifo ready go

# bash reads a block, and seeks back to the end of the line.
seq 9 > lines
{ $AF bash -c 'exec 5<&0; read -u5 a; read b; read -u5 c; echo $a $b $c'; head -n 1; } < lines

# The child of such a process can move.
$AF bash -c 'exec 5<&0; read -u5 a; (echo $BASHPID > ready; read <&3; read -u5 b; echo $a $b); exit' < lines 3<> go &
read -r child < ready
[ -z "$AF" ] || ${AF%% *} move "$child" home > /dev/null
echo > go
wait $!

# Asking for the offset does not disturb a writer.
{
    $AF perl -e 'open R, ">ready"; close R; open G, "<go";
        if (fork) { syswrite STDOUT, "guest\n" for 1..500; wait } else { sysseek STDOUT, 0, 1 for 1..500 }' &
    cat ready
    echo home
    : > go
    wait $!
} > log
uniq -c log
