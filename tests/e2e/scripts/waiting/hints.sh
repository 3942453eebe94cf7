# shellcheck shell=bash disable=SC2016
set -eux
top=$PWD
mkdir project; cd project

# on_terminal ARGUMENTS: runs a job, and saves what it says. A dumb terminal shows no progress.
on_terminal() { TERM=dumb script -qfec "afield run --on node $1" /dev/null </dev/null >"$top/said"; cat "$top/said" >&2; }
said() { grep -qF -e "$1" "$top/said"; }
approve() { printf '%s\n' "$@" >afield.toml; afield init --approve >/dev/null; }

# Puts the lines of the last hint into the project's file.
follow() {
    local line
    touch afield.toml
    grep -oP '`\K[a-z_]+ = [^`]*' "$top/said" >"$top/lines"
    while read -r line; do
        sed -i "/^${line%% *} = /d" afield.toml
        echo "$line" >>afield.toml
    done <"$top/lines"
    afield init --approve >/dev/null
}

# Prints how often the last job has waited.
waits() {
    checked afield explain "$(checked afield log | awk '$3 == "place" { pid = $4 } END { print pid }')" |
        sed -n 's/.*has waited for home \([0-9]*\) time.*/\1/p' | tail -n 1
}

# helps ARGUMENTS: follows the hint that this job has just got, which must then wait half as often.
helps() {
    local before
    before=$(waits)
    follow
    on_terminal "$1"
    on_terminal "$1"
    test "$(waits)" -lt $((before / 2))
}

a_build_that_removes_its_outputs_gets_own() {
    mkdir src
    touch src/{1..80}
    printf 'site:\n\trm -rf dist\n\tmkdir dist\n\tcp -p src/* dist\n' >Makefile
    approve 'contain = true' 'own = ["other"]'

    on_terminal 'make -s'
    said "to change files in $PWD."
    said '`own = ["other", "."]` in afield.toml'
    helps 'make -s'
    not said 'afield.toml'
    diff -r src dist
}

many_processes_get_a_container() {
    echo 'for i in $(seq 80); do (:); done' >forks
    on_terminal 'sh forks 2>errors'
    test ! -s errors
    on_terminal '--quiet sh forks'
    not said afield
    on_terminal '--no-project sh forks'
    said 'add `--contain` after `afield run`'

    on_terminal 'sh forks'
    said 'set `contain = "project"` in afield.toml'
    helps 'sh forks'
}

a_database_is_named_once_its_name_has_lasted() {
    { echo 'pragma synchronous = off; create table t(a);'; seq -f 'insert into t values (%g);' 20; } >fill.sql
    echo 'rm -f "$1"; sqlite3 "$1" <fill.sql' >fill
    approve 'contain = true' 'own = ["."]'

    for name in first.db second.db; do
        on_terminal "sh fill $name"
        not said .db
    done
    on_terminal 'sh fill second.db'
    said '`own = [".", "second.db"]`'
    helps 'sh fill second.db'
    equal "$(sqlite3 second.db 'select count(*) from t')" 20
}

no_hint_names_a_random_directory() {
    echo 'cd "$(mktemp -d "$1/job-XXXXXX")"; mkdir $(seq 80)' >scatter
    echo 'mkdir -p "$1"; cd "$1"; mkdir $(seq 40); rmdir ./*' >fill
    mkdir out .git
    mkdir -m 1777 shared

    for command in 'scatter out' 'fill shared/same' 'fill out/same'; do
        on_terminal "--no-project sh $command"
        not said afield:
        on_terminal "--no-project sh $command"
        [ "$command" = 'fill out/same' ] || not said afield:
    done
    said 'add `--own out/same` after'

    on_terminal '--no-project sh scatter .git'
    said 'gains nothing'
}

a_job_that_only_waits_is_told_so() {
    echo 'sync $(yes flush | head -n 80)' >flush
    approve 'contain = "project"' 'own = ["."]'
    on_terminal 'sh flush'
    said 'gains nothing from node'
    said 'most often for fsync'

    # A daemon may have done the job's work.
    afield run --on node setsid -f sleep 1000 </dev/null >/dev/null 2>&1
    on_terminal 'sh flush'
    not said 'gains nothing'
    afield stop
}

javas_temporary_files_get_a_hint() {
    cat >T.java <<'END'
import java.nio.file.Files;
public class T {
    public static void main(String[] arguments) throws Exception {
        for (int i = 0; i < 100; i++) Files.delete(Files.createTempFile("afield", null));
    }
}
END
    javac T.java
    approve 'contain = true' 'own = ["."]'
    afield run --on node java T 2>"$top/said"
    said 'private_tmp = true'

    command=$(grep -oP '`\Kafield run [^`]*' "$top/said")
    AFIELD_ON=node sh -c "${command/COMMAND/java T}" 2>"$top/again"
    not grep afield: "$top/again"
    test "$(waits)" -lt 100

    follow
    afield run --on node java T 2>"$top/again"
    not grep afield: "$top/again"
}

# Python stands in for .NET, which Debian does not have.
a_compiler_server_at_home_gets_a_hint() {
    cp "$(realpath /usr/bin/python3)" dotnet
    name=afield-$RANDOM$RANDOM$RANDOM
    trap 'rm -f "/tmp/$name" "/tmp/$name-other"' EXIT
    cat >peer.py <<'END'
import os, socket, sys, time
role, name = sys.argv[1:]
paths = [f"/tmp/{name.removeprefix('-pipename:')}{end}" for end in ("-other", "")]
sockets = [socket.socket(socket.AF_UNIX) for _ in paths]
for path, own in zip(paths, sockets):
    own.connect(path) if role == "client" else (own.bind(path), own.listen())
open(role, "w").close()
while not os.path.exists("enough"):
    time.sleep(0.05)
END
    PYTHONHOME=/usr ./dotnet -S peer.py server "-pipename:$name" &
    server=$!
    await test -e server

    afield run --on node --contain /usr/bin/python3 -S peer.py client "$name" 2>"$top/said" &
    await said "compiler server (pid $server)"
    touch enough
    wait $!
    wait $server
}

the_locks_of_dotnet_get_a_hint() {
    touch {1..60}.dll
    echo 'for file in *.dll; do flock --nonblock --shared "$file" true; done' >load
    approve 'contain = true' 'own = ["."]'
    on_terminal 'sh load'
    said DOTNET_SYSTEM_IO_DISABLEFILELOCKING=1
}
