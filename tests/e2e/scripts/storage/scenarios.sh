# Each function is a test. The node has all its files in `n`.
export XDG_CACHE_HOME=$PWD/h/cache XDG_STATE_HOME=$PWD/h/state
there="$there XDG_CACHE_HOME=$PWD/n/cache XDG_DATA_HOME=$PWD/n/data TMPDIR=$PWD/n"
sed -i "\$c exec $there sh -c \"\$*\"" bin/ssh
on=big

lend() { invite --options priority=normal,volumes=yes; afield node add $on - < line >&2; }
plain() { afield run --on $on "$@"; }
run() { plain --contain "$@"; }
fails() { if "$@"; then return 1; fi; }
copy() { grep -m 1 -o '/.afield/kept/[0-9a-f]*' said; }
copies() { [ "$(find n/afield-jobs-*/*/kept -type f -printf '%f\n' | sort | xargs)" = "$*" ]; }
free_mib() { echo $(($(stat -fc '%a * %S' n) >> 20)); }
has_free() { (($(free_mib) >= $1)); }
pieces() { find n/cache/afield/contents -type f ! -name total ! -name afield-evicted | wc -l; }
new_data() { head -c $1M /dev/urandom > data; touch -d yesterday data; }

# leave NAME MIB [DIRECTORY]
leave() { run sh -c "head -c $2M /dev/zero > ${3:-\$TMPDIR}/$1"; }

# fill MIB: another program leaves only this much free.
fill() { head -c $(($(free_mib) - $1))M /dev/zero >> n/other; }

# stored KIND: prints its size on the node in MiB.
stored() {
    afield storage --json $on | python3 -Sc '
import json, sys
print(*(row["bytes"] >> 20 for row in json.load(sys.stdin) if row["node"] and row["kind"] == sys.argv[1]))' $1
}

rights() {
    lend
    echo one > first; echo two > second
    for on in big embedded; do
        says '"first"' run sh -c 'cp first $TMPDIR; cp first /dev/shm'
        says '"second"' run --hide first sh -c 'cp second $TMPDIR'
        test "$(run --hide first sh -c 'find /.afield/kept -type f -exec cat {} +')" = two
        test "$(run --hide first cat $(copy)/second)" = two
        test -z "$(run --hide second ls -A /.afield/kept)"
        test "$(run sh -c 'cat /.afield/kept/confined-*/*/second')" = two
    done

    # The embedded node's storage is also among home's files.
    files=($TMPDIR/afield-jobs-*/embedded/kept/*/first)
    plain cat $files
    refuses 'No such file' plain --hide first cat $files
    refuses 'No such file' run --hide first cat $files

    on=big; afield node set big --restrict
    mkdir a b; cd a
    says '"own"' run sh -c 'echo 1 > $TMPDIR/own'
    test "$(run find /.afield/kept -type f)" = $(copy)/own
    cd ../b; test -z "$(run ls -A /.afield/kept)"
}

daemon() {
    lend
    says '"result" in its own TMPDIR; once its remaining' run sh -c '
        echo 1 > $TMPDIR/result
        (until [ -e go ]; do sleep 0.02; done; echo 2 >> $TMPDIR/result) > /dev/null 2>&1 &'
    touch go; await copies result
    test "$(run cat $(copy)/result | xargs)" = '1 2'
}

kinds() {
    afield node add big ssh://box --options priority=normal
    new_data 4; plain --node-volume volume sh -c 'cksum data; head -c 3M data > volume/model'
    # Neither modes nor depth may keep a copy, and its links lead nowhere.
    run python3 -Sc '
import os
home = os.getcwd()
os.chdir(os.environ["TMPDIR"])
for _ in range(100): os.mkdir("d" * 99); os.chdir("d" * 99)
open("file", "w").write("x" * (2 << 20))
os.symlink(home, "link"); os.chmod("..", 0o500); os.chmod(".", 0)'
    run sh -c 'head -c 1M data > $TMPDIR/live; touch begun; until [ -e go ]; do sleep 0.02; done; cmp -n 1M data $TMPDIR/live' & job=$!
    await test -e begun; await eval '(($(stored cache) >= 4))'
    test "$(stored temporary) $(stored copies) $(stored volumes)" = '1 2 3'
    (($(stored program) > 0))

    plain --scratch cp data changed
    # The records of outages are not data that a restore has replaced.
    mkdir -p h/state/afield/removed/{outages,stale-reads}
    says '^changes of --scratch +4.* MiB +afield changes ' afield storage big; cat said
    grep -Eq '^copies of temporary files +2.* MiB +afield node clear big$' said
    fails grep undelivered said
    refuses 'unknown node' afield storage absent > /dev/null

    says 'and 2.* MiB of copies' afield node clear big
    test "$(stored temporary) $(stored copies) $(stored volumes)" = '1 0 3'
    touch go; wait $job; copies live

    afield node volumes big --remove volume
    afield node remove --purge big
    test -z "$(find n -name 'afield-jobs-*')"
}

# project NAME: enters a new project whose jobs share a container.
project() { mkdir $1; cd $1; echo 'contain = "project"' > afield.toml; afield init --approve; }
silently() { "$@" 2> said; fails grep '^afield:' said; }

lasting_tmpdir() {
    lend; project p
    silently run sh -c 'head -c 2M /dev/zero > $TMPDIR/cache; echo $TMPDIR > path'
    await eval '[ "$(afield ps --json)" = "[]" ]'
    afield agent stop
    silently run test -s $(< path)/cache
    test $(stored projects) = 2

    says "2.* MiB of projects' temporary files" afield node clear big
    says 'TMPDIR on this node has been evicted' run test ! -e $(< path)/cache
    silently run sh -c 'echo 1 > $TMPDIR/cache'

    # A job's end starts a sweep.
    touch -d '31 days ago' ../n/afield-jobs-*/*/projects/*
    run --no-project true
    await eval '[ -z "$(find ../n/afield-jobs-* -name cache)" ]'
    says 'has been evicted' run true
}

# Of 80 MiB, the cache leaves 40 free, and temporary files 30.
evicted_tmpdir() {
    mount -t tmpfs -o size=80m none n; lend
    (project idle; leave one 3; leave two 3)
    (project busy; leave three 3; run sh -c 'setsid sleep 1000 > /dev/null 2>&1 &')
    has_files() { [ "$(find n/afield-jobs-*/*/projects -type f -printf '%f\n' | sort | xargs)" = "$*" ]; }

    new_data 12; plain cksum data; await eval '(($(stored cache) >= 12))'
    fill 22; await eval '(($(pieces) == 0))'
    has_files one three two

    fill 29; await has_files three
    fill 20
    (cd idle; says 'has been evicted' run true; cd ../busy; silently run sh -c 'test -s $TMPDIR/three'; afield stop)
    await has_files
}

# A daemon tells a job that it has written a file, but the disk at home is full.
failed_write() {
    # Without a lease, the write would wait, and the server would get its error.
    export AFIELD_TEST_LONG_TIMERS=write-leases
    lend; project p; mkdir disk; mount -t tmpfs -o size=2g none disk
    local build="python3 -S ../peers.py build"
    run $build 'write("disk/new", "x" * 4096), append("x" * 4096)'
    run --no-project sh -c 'touch apart; until [ -e go ]; do sleep 0.02; done' & job=$!
    await test -e apart

    mount --options-mode ignore -o remount,size=8k disk
    status=0; run $build 'append("x" * 4096)' > answer 2> said || status=$?
    cat said; test $status = 125
    grep -q 'working for this job.*disk/new": No space left on device' said
    touch go; wait $job
    run true
}

in_memory() {
    add
    says 'find a copy' leave result 2; run test -e $(copy)
    afield node clear big
    run test ! -e $(copy)
}

noexec() {
    mkdir hardened
    program=$(realpath $(type -p afield))
    for path in ${TMPDIR%/*} ${program%/*}; do mount --rbind $path $path; done
    for path in $PWD/hardened /var/tmp /tmp; do mount --rbind $path $path; mount -o remount,bind,noexec $path; done
    there="$there TMPDIR=$PWD/hardened" lend
    says '"true"' run sh -c 'cp /bin/true $TMPDIR; $TMPDIR/true'
    test -e n/data/afield/volumes/afield-jobs-0/*/kept/*/true
}

# Like two clients of NFS, two mounts of bindfs do not see each other's locks on a directory.
shared() {
    mkdir server one two
    for on in one two; do
        bindfs -f -o attr_timeout=0,entry_timeout=0 server $on &
        await mountpoint -q $on
        there="$there TMPDIR=$PWD/$on XDG_CONFIG_HOME=$PWD/n/$on AFIELD_RUNTIME_DIR=$PWD/r$on" lend
    done
    on=one run sh -c 'echo 1 > $TMPDIR/file; touch begun; until [ -e go ]; do sleep 0.02; done; cat $TMPDIR/file' & job=$!
    await test -e begun

    storage=$(echo server/*/*); live=$(ls $storage/jobs)
    mkdir $storage/jobs/{elsewhere.boot.1.running,${live%%.*}.earlier-boot.1.ended} $storage/kept/0000dead
    touch -d '2 days ago' $storage/{jobs,kept}/*

    # A sweep removes expired copies last.
    on=two run true; await test ! -e $storage/kept/0000dead
    touch go; wait $job
    await eval '[ "$(ls $storage/jobs)" = elsewhere.boot.1.running ]'
}

# Of 80 MiB, the cache leaves 40 free, and the copies 30.
yielding() {
    mount -t tmpfs -o size=80m none n; lend
    leave old 6; leave new 6 /dev/shm
    plain --node-volume volume sh -c 'echo 1 > volume/model'
    run sh -c 'echo 1 > $TMPDIR/live; touch begun; until [ -e go ]; do sleep 0.02; done; cat $TMPDIR/live' & job=$!
    await test -e begun
    mkdir -p n/cache/afield/contents/my/own; echo 1 > n/cache/afield/contents/my/own/total

    new_data 50; test "$(plain cksum data)" = "$(cksum data)"
    await eval '(($(pieces) > 300))'; has_free 39

    head -c 16M /dev/zero > n/other; await has_free 40
    (($(pieces) > 0)); copies new old
    head -c 24M /dev/zero >> n/other; await copies new
    await eval '(($(pieces) == 0))'
    fill 2; await copies

    # Small results are still kept.
    touch go; wait $job; copies live
    plain --node-volume volume cat volume/model
    test -e n/cache/afield/contents/my/own/total

    # The same session caches again, and a node without sessions yields too.
    rm n/other; new_data 8; plain cksum data; await eval '(($(pieces) >= 128))'
    afield agent stop; await fails pgrep -P $node
    fill 2; await eval '(($(pieces) == 0))'
}

inodes() {
    mount -t tmpfs -o nr_inodes=1000 none n; lend
    new_data 16; plain cksum data; await eval '(($(pieces) >= 256))'
    touch $(seq -f n/other%g $(($(stat -fc %d n) - 50)))
    await eval '(($(stat -fc %d n) >= 100))'
}

# The copies may take 20 of 80 MiB.
bounds() {
    mount -t tmpfs -o size=80m none n; lend
    new_data 40; plain cksum data; await fails has_free 48
    leave first 19 /dev/shm; copies first

    leave a 8; leave b 8; leave c 8; await copies b c
    says '"huge" in its own TMPDIR, which cannot be kept: 21 MiB exceed' leave huge 21
    copies b c

    until (($(pieces) == 0 && $(free_mib) == 32)); do fill 32; done
    leave d 6 /dev/shm; await copies c d
    refuses '"e" in its own /dev/shm, which cannot be kept: the node is low on space' leave e 20 /dev/shm
    copies c d
    fill 10; await copies
    says '"f" in its own TMPDIR, which cannot be kept: the node is low on space' leave f 2
}

# Prints the number, anonymous memory in KiB and descriptors of a process and its descendants.
resources() {
    python3 -Sc '
import glob, os, re, sys
def describe(link):
    try: return os.path.basename(link), os.readlink(link)
    except OSError: return None
def measure(pid):
    try:
        # Threads can have tables of their own.
        tables = glob.glob(f"/proc/{pid}/task/*/fd/*")
        memory = int(re.findall(r"RssAnon:\s*(\d+)", open(f"/proc/{pid}/status").read())[0])
        own = 1, memory, len(set(map(describe, tables)))
    except (FileNotFoundError, ProcessLookupError, IndexError):
        return 0, 0, 0
    return tuple(map(sum, zip(own, *map(measure, os.popen(f"pgrep -P {pid}").read().split()))))
print(*measure(sys.argv[1]))' $1
}

ten_jobs() {
    new_data 4; test "$(plain cksum data)" = "$(cksum data)"
    plain cp data output; cmp data output
    test "$(seq 1000 | plain sh -c 'sort -rn | sed -n 1p')" = 1000
    plain --node-volume volume sh -c 'cp data volume/new && mv volume/new volume/checkpoint'
    says 'find a copy' leave result 3
    run cmp -n 3M $(copy)/result /dev/zero
    says 'find a copy' run --hide output sh -c 'echo 1 > /dev/shm/small'
    refuses absent plain ./absent
    plain --spread sh -c 'cksum data | cat' > /dev/null

    afield run --on $on --contain sh -c 'head -c 1M data > $TMPDIR/lost; touch begun; exec sleep 1000' & job=$!
    await test -e begun; kill -9 $job; fails wait $job 2> /dev/null; rm begun
}

# mixed JOBS DISK_MIB: after the first quarter, only the cache and the copies may grow.
mixed() {
    set +x
    mkdir h; mount -t tmpfs -o size=16m none h; mount -t tmpfs -o size=$2m none n; lend
    agent=$(afield agent status --json | python3 -Sc 'import json, sys; print(json.load(sys.stdin)["pid"])')

    echo 'jobs; processes, KiB of memory, descriptors and KiB on disk at home; the same on the node'
    for quarter in 1 2 3 4; do
        for ((round = 0; round < $1 / 40; round++)); do ten_jobs; await has_free $(($2 / 2 - 1)); done
        await eval '[ -z "$(ls n/afield-jobs-*/*/jobs)" ]'

        now=($(resources $agent) $(du -skc h $AFIELD_RUNTIME_DIR | tail -n 1 | cut -f 1))
        now+=($(resources $node) $(($(stat -fc '(%b - %a) * %S' n) / 1024 + $(du -sk r | cut -f 1))))
        echo $(($1 * quarter / 4)) ${now[*]}

        # The agent holds some 500 more descriptors for a while after sessions have started.
        ((quarter > 1)) || most=($((now[0] + 4)) $((now[1] + 32768)) $((now[2] + 640)) 4096 $((now[4] + 4)) $((now[5] + 131072)) $((now[6] + 128)) $(($2 * 512 + 2048)))
        for index in ${!now[*]}; do ((now[index] > 0 && now[index] <= most[index])); done
    done
}
