# shellcheck shell=bash disable=SC2154
# What a detached job sees, and how it lives.

as_natively() {
    mkdir -p src/deep old empty
    seq 100000 > src/large
    echo one > src/deep/a
    echo two > old/b
    echo three > 'odd name'
    ln -s src/deep link
    cat > work.sh <<'END'
echo out; echo err >&2; id -u; umask; cat link/a; ls src; cksum < src/large
git status --short; git log --format=%s; git diff --stat
sort -rn src/large > sorted; echo more >> src/deep/a; chmod 700 'odd name'; ln -s sorted shortcut
rm -r old; mkdir old; echo new > old/c; rmdir empty; mv src/large src/moved; : > "$(printf 'bytes\377')"
tar -cf - src | gzip | gunzip | tar -tf - | sort
echo scratch > "$TMPDIR/file"; cat "$TMPDIR/file"; rm "$TMPDIR/file"
python3 -c '
import fcntl, multiprocessing, os, pty, sqlite3
with multiprocessing.get_context("fork").Pool(2) as pool: print(pool.map(abs, [-1, -2]))
with sqlite3.connect("study.db") as db: db.execute("create table t as select 1")
with open("locked", "w") as file: fcntl.flock(file, fcntl.LOCK_EX); os.fsync(file.fileno())
print(os.isatty(pty.openpty()[1]))'
END
    git add .
    git commit -qm first
    echo edited >> src/deep/a
    cp -a . "$top/copies/native"
    (cd "$top/copies/native" && sh -e work.sh > "$logs/out" 2> "$logs/err" < /dev/null)

    afield run --quiet --on box --detach sh -e work.sh > "$logs/name" < /dev/null
    equal "$(< "$logs/name")" work-1
    for _ in first second; do
        (cd / && afield attach work-1 > "$logs/job.out" 2> "$logs/job.err")
        diff "$logs/out" "$logs/job.out"
        equal "$(grep -v '^afield: \|^  ' "$logs/job.err")" "$(< "$logs/err")"
        equal_trees . "$top/copies/native"
    done
}

a_job_runs_what_was_submitted_while_home_is_gone() {
    echo 'version = "submitted"' > model.py
    git add .
    git commit -qm first
    local late='import model, sqlite3, json; print(model.version, file=open("runs/last", "w"))'
    submit warm "mkdir runs; python3 -c '$late'; git log --format=%s; mv runs/last runs/old; exit 3"
    exits 3 afield attach warm
    rm -r runs

    submit night "hold start; mkdir runs; python3 -c '$late'; git log --format=%s; hold end"
    held start
    go_offline
    echo 'version = "edited"' > model.py
    git commit -qam second
    release start
    held end
    says 'running .*no contact' afield ps
    release end

    go_online
    await is night 'finished +0'
    equal "$(afield attach night)" first
    equal "$(< runs/last) $(< model.py)" 'submitted version = "edited"'
    ! is night . || fail 'the job is still listed'
}

a_miss_waits_for_any_later_agent() {
    echo data > .gitignore
    mkdir data
    echo first > data/labels
    submit one 'hold one; cat data/*; echo result > data/state'
    held one
    go_offline
    release one
    await test -n "$(keepers box)"
    await eval "cat $top/nodes/box/.local/share/afield/volumes/*/detached/snapshots/*/waits | head -n 1 | grep -q '.\{80\}'"
    # Only a wait of a second is reported.
    sleep 1.1
    go_online
    afield run --on box true
    await eval "! keepers box > /dev/null"
    exits 0 afield attach one
    has_said '^first$'
    has_said 'has waited .* for .*data/labels'

    echo second > data/labels
    submit two 'hold two; cat data/*; hold read'
    held two
    go_offline
    release two
    held read
    release read
    go_online
    equal "$(afield attach two)" $'second\nresult'
}

ignored_files_stay_at_home_unless_they_are_sent() {
    on_node() { grep -rqsF -- "$1" "$top/nodes/box/.local"; }
    printf '%s\n' .env data big > .gitignore
    mkdir data big ~/.ssh
    echo "token-$RANDOM-1" > .env
    echo "token-$RANDOM-2" > ~/.ssh/key
    echo "token-$RANDOM-3" > data/set
    echo "token-$RANDOM-4" > source.c
    truncate -s 40M big/model
    ln -s ~/.ssh/key link
    git add .
    echo "token-$RANDOM-5" > .env.local
    echo "token-$RANDOM-6" > .password
    git remote add origin "https://user:$(< .password)@example.org/project"
    mkdir -p .pytest_cache/v/{cache,plugin}
    echo '*' > .pytest_cache/.gitignore
    echo "token-$RANDOM-7" > .pytest_cache/v/cache/lastfailed
    echo "token-$RANDOM-8" > .pytest_cache/v/plugin/login

    says 'these stay here.* big \(40' afield run --on box --detach --name one true
    on_node "$(< source.c)"
    on_node "$(< .pytest_cache/v/cache/lastfailed)"
    for file in .env .env.local .password link data/set .pytest_cache/v/plugin/login; do ! on_node "$(< $file)" || fail "$file was sent"; done
    submit two 'hold two' --send data
    on_node "$(< data/set)"
    release two
    afield attach one two
    afield node clear box
    ! on_node "$(< source.c)" || fail 'the snapshot is still there'
}

stop_ends_only_the_named_job() {
    submit one 'trap "echo saved > checkpoint; exit 9" TERM; hold one'
    submit two 'hold two; echo done > other'
    held one
    held two
    refuses 'is running on box' submit one true
    afield stop one
    is one 'finished +9'
    is two running
    release two
    exits 9 afield attach one two
    equal "$(cat checkpoint other | xargs)" 'saved done'
}

what_cannot_be_kept_is_refused() {
    refuses 'cannot have layers' submit one true --hide ~
    exits 127 afield run --on box --detach no-such-program
    refuses 'only your own ssh accounts' afield run --on embedded --detach true
    add_node small memory=1G
    on=small refuses 'cannot keep the limits' submit one true
    afield node set small memory=none --restrict
    on=small refuses 'not with .restrict.' submit one true
    refuses 'no detached job is named one' afield attach one
}

each_job_has_its_own_loopback_and_the_nodes_network() {
    ip link set lo up
    ip address add 192.0.2.1/32 dev lo
    head -c 3M /dev/urandom > "$logs/download"
    python3 -u -m http.server --directory "$logs" 8000 > "$logs/server" 2>&1 &
    local server=$!
    await grep -q Serving "$logs/server"
    cat > client.py <<'END'
import errno, os, socket, sys, time, urllib.request
listener = socket.create_server(("127.0.0.1", 8000))
open(sys.argv[1] + ".held", "w").close()
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
open(os.environ["AFIELD_JOB"], "wb").write(urllib.request.urlopen("http://192.0.2.1:8000/download").read())
assert socket.socket().connect_ex(("192.0.2.1", 9)) == errno.ECONNREFUSED
END
    for job in one two; do submit $job "python3 client.py $gate/$job"; done
    for job in one two; do held $job; done
    for job in one two; do release $job; done
    afield attach one two
    kill $server
    cmp one "$logs/download"
    cmp two "$logs/download"
}
