# What only a contained job does. Each function is a test, which runs at home with a node named $node.
set -o pipefail

run() { afield run --on "$node" --contain "$@"; }
start() { afield run --on "$node" --contain "$@" & job=$!; }
# With AFIELD_E2E_SHARED, one more job runs throughout.
jobs_json() { afield ps --json | python3 -Sc 'import json, sys; print(json.dumps([it for it in json.load(sys.stdin) if "# neighbour" not in it["command"]]))'; }
is_idle() { [ "$(jobs_json)" = '[]' ]; }

# fails STATUS TEXT COMMAND...
fails() {
    local status=0
    "${@:3}" 2> message || status=$?
    equal $status "$1" && grep -qe "$2" message || { cat message >&2; return 1; }
}

# Waits for the job, and prints how often it has waited for home because of paths that match a pattern.
count_waits() {
    wait $job
    afield explain $job | awk -v pattern="$1" '$4 ~ pattern { sum += $1 } END { print sum + 0 }'
}

edits() {
    mkdir tree
    for name in replaced rewritten removed unread; do echo 1 > tree/$name.c; done
    start sh -c 'cat tree/re*' > /dev/null
    # The first job has to ask, which shows that such waits are counted.
    count_waits /tree > count
    (($(< count) > 0))

    sed -i s/1/2/ tree/replaced.c
    echo 33 > tree/rewritten.c
    rm tree/removed.c
    start sh -c 'echo tree/*; cat tree/re*' > output
    count_waits /tree > count
    equal "$(xargs < output)" 'tree/replaced.c tree/rewritten.c tree/unread.c 2 33'
    equal "$(< count)" 0
}

repetitions() {
    mkdir __pycache__
    start python3 -Sc '
import fcntl, os
file = open("database", "w")
fcntl.lockf(file, fcntl.LOCK_EX)
for _ in range(20):
    os.system("bash -c :")
    os.makedirs("__pycache__", exist_ok=True)'
    count_waits "tty|$PWD/(database|__pycache__)" > count
    (($(< count) > 0 && $(< count) < 10))
}

# The output is a pipe, so the job uses home's terminal. `ttyname` would otherwise search /dev for it.
terminal_name() {
    python3 -Sc 'import pty, sys; pty.spawn(sys.argv[1:])' bash -c "
        afield run --on $node --contain sh -c 'name=\$(tty) && echo reached > \$name' <&2 > >(cat) &
        wait \$!; afield explain --json \$! > explained" < /dev/null > output
    grep -q reached output
    python3 -Sc '
import json
waits = sum(it["trips"] for it in json.load(open("explained"))["paths"] if it["path"].startswith("/dev"))
assert waits < 10, waits'
}

namespaces() {
    equal "$(run sh -c 'exec cat /proc/[0-9]*/comm' | xargs)" 'afield-init cat'
    equal "$(run grep TracerPid /proc/self/status)" $'TracerPid:\t0'
    equal "$(run python3 -Sc 'import os; print(os.ttyname(os.openpty()[1]))')" /dev/pts/0
    equal "$(run id)" "$(id)"
    equal "$(run stat -c %U:%G /etc/passwd . | xargs)" "$(stat -c %U:%G /etc/passwd . | xargs)"
    run sh -c 'echo 1 > $TMPDIR/file; ipcmk -Q' > /dev/null
    equal "$(run sh -c 'ls -A $TMPDIR; ls -A /dev/shm; tail -n +2 /proc/sysvipc/msg')" ''
}

private_tmp() {
    local name=/tmp/afield-private-$$
    run --private-tmp sh -c "echo 1 > $name && test \$TMPDIR = /tmp && cp $name result"
    test ! -e $name
    equal "$(cat result)" 1
}

leftovers() {
    run sh -c 'mkdir /dev/shm/results; echo 42 > /dev/shm/results/answer' 2> message
    grep -q '"results"' message
    equal "$(run cat "$(grep -o '/.afield/kept/[0-9a-f]*' message)/results/answer")" 42

    # Both messages follow the closing of standard error.
    run sh -c 'echo 1 > /dev/shm/a; echo 2 > $TMPDIR/b' 2> message
    equal "$(grep -c /.afield/kept message)" 2
}

temporary_results() {
    run sh -c 'cd $TMPDIR; mkdir results; echo 42 > results/answer; chmod 555 results' 2> message
    grep -q '"results" in its own TMPDIR' message
    equal "$(run cat "$(grep -o '/.afield/kept/[0-9a-f]*' message)/results/answer")" 42
    equal "$(run sh -c 'cd $TMPDIR; mkdir empty pytest-of-me; : > empty/lock; echo 1 > pytest-of-me/file' 2>&1)" ''
}

pid_files() {
    fails 1 'lock file postmaster.pid' run touch postmaster.pid
    echo $$ > postmaster.pid
    fails 1 'lock file postmaster.pid' run rm postmaster.pid
    equal "$(cat postmaster.pid)" $$
    run sh -c 'touch $TMPDIR/postmaster.pid'
}

homes_processes() {
    sleep 1000 &
    local server=$!
    run kill -0 $server
    fails 1 "cannot signal process $server, which runs at home" run kill $server
    fails 1 PermissionError run python3 -Sc "import os; os.pidfd_open($server)"
    kill $server
    wait $server || equal $? 143
}

private_locks() {
    local temporary
    temporary=$(mktemp -d -p /tmp)
    TMPDIR=$temporary start python3 -Sc '
import fcntl, os, sqlite3, tempfile
os.chdir(os.environ["TMPDIR"])
sqlite3.connect("test.db").executescript("create table t(a); insert into t values (1)")
with tempfile.NamedTemporaryFile() as one, tempfile.TemporaryFile() as two, open(tempfile.mkdtemp() + "/lock", "w") as three:
    for file in one, two, three:
        fcntl.flock(file, fcntl.LOCK_EX)
        fcntl.lockf(file, fcntl.LOCK_EX)
os.remove("test.db")'
    count_waits "$temporary" > count
    equal "$(< count)" 0
    rmdir "$temporary"
}

outlasting() {
    fails 3 '^first$' run sh -c '(until [ -e go ]; do sleep 0.02; done; echo late; echo file > file) & echo first >&2; exit 3' > output
    afield ps | grep -q contained
    touch go
    await is_idle
    equal "$(cat output file | xargs)" 'late file'

    run sh -c 'setsid flock lock sh -c "touch locked; exec sleep 1000" & until [ -e locked ]; do sleep 0.02; done' > /dev/null
    equal "$(flock -n lock echo free || echo held)" held
    kill "$(jobs_json | python3 -c 'import json, sys; print(json.load(sys.stdin)[0]["pid"])')"
    flock lock true
    await is_idle
}

reports() {
    start sh -c 'sleep 1000 & touch ready; wait'
    await test -e ready
    equal "$(afield ps | grep -v '# neighbour' | grep -c contained)" 1
    afield explain $job | grep -c contain > /dev/null
    fails 125 --contain afield move $job home
    fails 125 --contain afield checkpoint $job
    kill $job
    wait $job || equal $? 143
    await is_idle

    fails 125 --contain run --spread true
    fails 125 --contain afield run --on "$node" --publish 8000 true
    fails 127 absent run ./absent
}

nested() {
    mkdir secret inner
    local inner="$(command -v afield) run" same='sh -c "[ \$\$ = $$ ]"'
    run sh -c "exec $inner --on $node --fallback -- $same"
    run sh -c "exec env -i $inner --on $node --contain $same"
    run --hide secret --home-port 8000 sh -c "cd inner; exec $inner --hide ../secret --home-port 8000 $same"

    fails 125 'cannot start a job on home' run $inner --on home true
    for option in '--hide secret' '--node-volume inner' '--contain --publish 8000' --no-network '--gpus 1'; do
        fails 125 'job that lacks `--' run $inner --on "$node" $option touch ran
    done
    test ! -e ran
}

network() { python3 -S network.py home afield run --on "$node" --contain; }

priorities() {
    equal "$(nice -n 3 afield run --on "$node" --contain nice -n 2 sh -c nice)" "$(nice -n 5 nice)"

    # An embedded node has inherited the 3. With the lowest priority, the job would starve among other tests.
    local value=$(nice -n 4 nice)
    start sh -c ': > begun; until [ $(nice) = $0 ]; do sleep 0.05; done' $value
    await test -e begun
    renice --priority $value -p $job
    wait $job
}

watching() {
    mkdir source build
    start --node-volume build python3 -S watching.py
    await test -e ready
    echo 1 > source/edited
    wait $job
}

debuggers() {
    run strace -f -o trace sh -c 'cat /etc/passwd > copy'
    grep -q 'openat.*/etc/passwd' trace
    cmp copy /etc/passwd
    run gdb -nx -batch -ex 'catch syscall exit_group' -ex run /bin/true > output
    grep -q 'call to syscall exit_group' output
}

debugged_write() {
    run strace -o /dev/null prlimit --fsize=512 python3 -c 'if 1:
        import os
        os.writev(1, [bytes(256)] * 2)
        try: os.write(1, bytes(513))
        except OSError as error: print(error.strerror)' 2> message | cat > output
    equal "$(tail -c +513 output)" 'File too large'
    grep -q 'ulimit -f' message
}

layers() {
    echo old > file
    equal "$(run --scratch sh -c 'echo new > file; cat file' 2> message)" new
    equal "$(cat file)" old
    mkdir own
    run --own own sh -c 'echo 1 > own/a; mv own/a own/b'
    equal "$(cat own/*)" 1
}

memory_of_init() {
    equal "$(run python3 -S -c '
import errno, os
for process in "/proc/self", "/proc/1", "/proc/1/task/1":
    for flags in os.O_RDONLY, os.O_RDWR:
        try: os.open("mem", flags, dir_fd=os.open(process, os.O_PATH)); print("opens")
        except OSError as error: print(errno.errorcode[error.errno])' | xargs)" 'opens opens EACCES EACCES EACCES EACCES'
}

confinement() {
    start sh -c 'echo secret > $TMPDIR/file; touch ready; exec sleep 1000'
    await test -e ready
    equal "$(run find /.afield -type f)" /.afield/job
    run python3 -S confinement.py
    kill $job
    wait $job || equal $? 143
}
