share
launcher
# These names show other files on the node than at home.
mkdir server/private elsewhere
head -c 16M /dev/urandom > server/data
head -c 1M /dev/urandom | tee server/private/other > server/changed
head -c 1M /dev/urandom > elsewhere/other
truncate -s 1G server/huge
echo end >> server/huge
[ "$(stat -c %i shared/data)" = "$(stat -c %i server/data)" ]
echo "exec unshare -cm --keep-caps sh -c 'mount --bind elsewhere shared/private && exec sh'" > prolog

afield doctor cluster > report || true
remedy=$(sed -n 's/^ *-> \(afield node set cluster .*direct=.*\)/\1/p' report)
$remedy
grep "direct=$W/shared" config.toml

job() { afield run --stay --on cluster "${@:2}" -- bash -ec "$1"; }
sent() { afield ps --links --json | awk -F '[ ,]+' '/bytes_out/ { sum += $3 } END { print sum }'; }
has_aged() { [ $(($(date +%s) - $(stat -c %Z server/huge))) -gt 2 ]; }
await has_aged

job 'cksum < /dev/null; tail /dev/null'
before=$(sent)
[ "$(job 'cksum < shared/data; tail -c 4 shared/huge')" = "$(cksum < server/data; echo end)" ]
[ $(($(sent) - before)) -lt $((4 << 20)) ]

[ "$(job 'cksum < shared/private/other')" = "$(cksum < server/private/other)" ]

# A change at home reaches a file that is already open.
mkfifo opened changed
job 'exec 3< shared/changed; head -c 1 <&3 > opened; read line < changed; tail -c 3 <&3' > tail &
cat opened > /dev/null
printf new | dd of=shared/changed bs=1 seek=$(((1 << 20) - 3)) conv=notrunc
echo > changed
wait $!
[ "$(cat tail)" = new ]

job '[ ! -e shared/data ]' --hide shared/data
