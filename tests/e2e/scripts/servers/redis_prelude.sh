redis_up() {
    $1 redis-server --bind 127.0.0.1 --port $PORT --unixsocket $PWD/socket --dir $PWD --save '' \
        --appendonly yes --appendfsync always --enable-debug-command local --loglevel warning > log 2>&1 &
    until_served
    await eval 'redis ping | grep -q PONG'
}
redis() { redis-cli -p $PORT "$@"; }
