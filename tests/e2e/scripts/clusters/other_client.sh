# Like Lustre's, this client has no stale attributes of its own.
share -o attr_timeout=0,entry_timeout=0,negative_timeout=0
launcher
job() { afield run --stay --on cluster -- bash -ec "$1"; }
# The lookups far outnumber the waits for starting bash, which depend on what else the machine does.
trips() {
    pid=$(job 'echo $$; for i in {1..400}; do [ -e shared/tree/a ]; [ ! -e shared/tree/none ]; done')
    afield explain $pid | sed -n 's/^The job has waited for home \([0-9]*\) time.*/\1/p'
}
mkdir -p server/tree server/packages/{0..199}
echo code | tee server/packages/{0..199}/module
echo old > server/tree/a

# A change within the resolution of the timestamps leaves the size and the mtime as they were.
[ "$(job 'read a < shared/tree/a; touch -r server/tree/a stamp; echo new > server/tree/a; touch -r stamp server/tree/a
          read b < shared/tree/a; echo $a $b')" = 'old new' ]

for name in b c d; do
    job "[ ! -e shared/tree/$name ]"
    touch server/tree/$name
    job "[ -e shared/tree/$name ]"
    rm server/tree/$name
    job "[ ! -e shared/tree/$name ]"
done
job '[ ! -e shared/tree/late ]; : > server/tree/late; until [ -e shared/tree/late ]; do sleep 0.1; done'

# Dropping a directory's names must not detach a working directory below it.
[ "$(job 'cd shared/tree; for i in 1 2 3; do mkdir ../$i; touch ../../server/other$i; ls .. > /dev/null; /bin/pwd; done' | uniq)" = $W/shared/tree ]

# Home distrusts a ctime that is younger than two seconds.
has_aged() { [ $(($(date +%s) - $(stat -c %Z server))) -gt 2 ]; }
await has_aged
trips
[ "$(trips)" -lt 400 ]

# Each open is used once, so it has to be prefetched again for each job.
imports='echo $$; for i in {1..200}; do read a < shared/packages/$((i * 77 % 200))/module; done'
job "$imports"
afield explain $(job "$imports") > waits
cat waits
awk '/^    open / { opens += $2 } END { exit opens >= 100 }' waits

# A prefetched open does not outlast a lock, after which the job would overwrite another client's update, or a message.
mkfifo pipe
declare -A syncs=([31]='exec 9< shared/tree/a; flock 9' [108]='exec 9<> pipe; echo >&9; read <&9')
for n in ${!syncs[@]}; do
    job "$imports"
    job "read a < shared/packages/77/module; read a < shared/packages/154/module
         echo more >> server/packages/$n/module; ${syncs[$n]}; cat shared/packages/$n/module" > seen
    cmp server/packages/$n/module seen
done

afield agent stop
export AFIELD_FILES_CACHE_SHARED=0
trips
[ "$(trips)" -ge 1600 ]
