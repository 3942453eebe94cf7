# Runs the function $1 in the directory `project`, with a restricted node on loopback whose files are in `n`.
set -eu -o pipefail
trap 'status=$?; afield agent stop --force || :; kill $(jobs -p); wait; exit $status' EXIT
umask 022
top=$PWD said=$PWD/said
mkdir n project outside
echo secret > outside/secret
cd project

expect() { equal "$@"; }
refuses() { ! "${@:2}" > "$said" 2>&1 && grep -q -- "$1" "$said" || fail "no failure with '$1': $(< "$said")"; }
volume() { afield run --on big --node-volume "$1" sh -ec "cd $1; $2"; }
copy() { afield node volumes big --copy "$@"; }

env {HOME,XDG_CONFIG_HOME}="$top/n" AFIELD_RUNTIME_DIR="$top/r" \
    afield node --invite --listen 127.0.0.1:0 --options priority=normal,volumes=yes > ../line &
await test -s ../line
afield node add big - < ../line
restrict() { afield node set big --restrict; }

copies() {
    volume "$top/outside" 'echo node > secret'
    restrict
    volume v 'mkdir -p a/.git b/objects b/refs; touch a/.git/config b/HEAD plain'
    ln -s ../outside link
    refuses 'may not write' copy link/secret --force
    refuses 'may not write' copy ../outside --force
    refuses 'configure a repository' copy v/a v/plain
    refuses 'configure a repository' copy v/b v/plain
    expect "$(ls -A; cat ../outside/*)" $'link\nsecret'

    # Neither does the copy at a job's end.
    printf '%s\n' 'volumes = ["v"]' 'copy = ["v"]' > afield.toml
    afield init --approve
    afield run --on big true 2> "$said"
    expect "$(sed 's/.*: it may \(configure a repository\).*/\1/' "$said"; ls -A v)" 'configure a repository'
    afield run --on big rm -r v/a v/b
    expect "$(ls -A v)" plain
}

# The copies were made before the node was restricted, and are outside its grant.
earlier_copies() {
    afield agent stop
    export HOME=$top/me
    cache=$HOME/.cache/results
    mkdir -p "$HOME/.cache"
    printf '%s\n' 'volumes = ["~/.cache/results"]' 'copy = ["~/.cache/results/*.*"]' > afield.toml
    afield init --approve
    job() { afield run --on big sh -ec "cd $cache; $1"; }
    job 'touch a.h a.csv a.db a.db-wal app'
    copy "$cache/app"
    restrict

    state() { find "$cache" -printf '%p %m %s %T@ %C@\n' | sort; }
    before=$(state)
    for change in 'rm a.csv' 'chmod +x a.h' 'echo 1 > a.h' 'rm a.h a.db-wal; echo 1 > a.db'; do
        job "$change" 2> "$said"
        grep -Eq 'may not write|no longer has a.csv' "$said"
        expect "$(state)" "$before"
    done
}

copies_between_file_systems() {
    restrict
    listing='find . ! -type d -printf "%p %y %m %n %s %T@ %l\n" | sort; cksum sparse'
    there=$(volume v "mkdir d; echo a > d/a; chmod 510 d/a; ln d/a hard; ln -s /none link; mkfifo fifo
        truncate -s 4M sparse; echo b >> sparse; truncate -s 9M sparse; $listing")
    XDG_STATE_HOME=$2 copy v
    expect "$(cd v; eval "$listing")" "$there"
    (($(stat -c %b v/sparse) < 1000))
    expect "$(find "$2/afield" -name '.afield-copy-*')" ''
}

recovers() {
    restrict
    echo earlier > log
    ln -s ../outside link
    volume v true
    cp ../a1-1.writes ../n/.local/share/afield/volumes/undelivered/*/
    check() {
        expect "$(cat "$1"/7/log; cat "$1"/7/*secret)" $'earlier\nsaved\nsaved\nsaved\nsaved'
        test ! -e "$1"/7/HEAD
    }
    afield recover --on big --to copies > "$said"
    check copies
    grep -q 'outcome unknown' "$said"
    grep -q 'outside the grant of restricted node big' "$said"

    mkdir planted
    ln -s ../../outside planted/7
    refuses 'symbolic link' afield recover --to link
    refuses 'symbolic link' afield recover --to planted
    expect "$(ls -A ../outside)" secret

    # The node could read this copy, but no longer the original.
    mkdir ../other
    (cd ../other; afield run --on big true; afield recover --to copies; expect "$(< copies/7/log)" saved)

    afield node remove big
    (cd ..; afield recover --to elsewhere; check elsewhere)
}

"$1" "$@"
