mkfifo turn back
seq 9999 | {
    $AF $BIN/open_files turns <&0 &
    cat turn < /dev/null
    head -c 500 | cksum
    echo > back
    wait $!
}
