mkfifo go
$AF python3 unpack.py <> go | {
    read pid
    [ -z "$AF" ] || $BIN/afield move $pid home > /dev/null 2>&1
    echo $?
    echo > go
    cat
}
