# Runs the function $1 in the directory `project`, with a node on loopback whose files are in `n`.
set -eu -o pipefail
trap 'status=$?; afield agent stop --force || :; kill $(jobs -p) 2> /dev/null || :; wait; exit $status' EXIT
umask 022
top=$PWD said=$PWD/said
mkdir n project
cd project

expect() { equal "$@"; }
says() { "${@:2}" > "$said" 2>&1 && grep -Eq -- "$1" "$said" || fail "no '$1' in: $(< "$said")"; }
refuses() { ! "${@:2}" > "$said" 2>&1 && grep -Eq -- "$1" "$said" || fail "no failure with '$1': $(< "$said")"; }
silent() { "$@" > "$said" 2>&1 && [ ! -s "$said" ] || fail "not silent: $(< "$said")"; }
run() { afield run --on big "$@"; }
in_volume() { run sh -ec "cd v; $1"; }
copy() { afield node volumes big --copy "$@"; }
files() { (cd v; find . -mindepth 1 -printf '%P\n' | LC_ALL=C sort | xargs); }
approve() { printf '%s\n' "contain = $contain" 'volumes = ["v", "w"]' "copy = [$1]" > afield.toml; afield init --approve; run true; }
contain=${2:-true}

# hold BEFORE AFTER: starts the job $job, which waits for `release` between two commands.
hold() {
    mkfifo "$top/gate"
    in_volume "$1; : > $top/begun; read x < $top/gate; $2" &
    job=$!
    await test -e "$top/begun"
}
release() { echo > "$top/gate"; wait $job; rm "$top"/{gate,begun}; }

env {HOME,XDG_CONFIG_HOME}="$top/n" AFIELD_RUNTIME_DIR="$top/r" \
    afield node --invite --listen 127.0.0.1:0 --options priority=normal,volumes=yes > ../line &
await test -s ../line
afield node add big - < ../line

mirrored() {
    approve '"v/**/*.h", "!v/deps", "w/*.json"'
    expect "$(files)" ''
    expect "$(in_volume 'mkdir sub deps; echo 1 | tee a.h sub/b.h deps/c.h a.o ../w/d.json > /dev/null
        ln -s "$PWD/a.o" inside.h; ln -s /etc/passwd outside.h; exit 7' 2>&1 || echo $?)" 7
    expect "$(files; cat v/a.h v/inside.h w/d.json)" $'a.h inside.h sub sub/b.h\n1\n1\n1'
    expect "$(find v w -newermt 1971-01-01 -o -type l | xargs)" 'w w/d.json'

    before=$(stat -c '%i %Y' v/a.h v/sub/b.h)
    silent in_volume 'echo 1 > a.h'
    afield agent stop
    silent run true
    expect "$(stat -c '%i %Y' v/a.h v/sub/b.h)" "$before"

    # An editor notices a change only by the size or the time.
    silent in_volume 'echo 2 > a.h; rm -r sub inside.h'
    expect "$(files; cat v/a.h)" $'a.h inside.h sub sub/b.h\n2'
    test v/a.h -nt v/sub/b.h

    rm -r v
    afield node volumes big --adopt v
    run true
    hold true true
    rm v/a.h
    release
    expect "$(< v/a.h)" 2
    afield node volumes big --adopt v

    echo 'echo 3 > v/a.h' > script
    chmod +x script
    silent run ./script
    expect "$(< v/a.h)" 3
    refuses '' run v/absent
    expect "$(in_volume 'echo 4 > a.h; kill -TERM $$' || echo $?; cat v/a.h)" $'143\n4'
}

left_alone() {
    approve '"v/*.h"'
    in_volume 'echo 1 > a.h; echo 1 > b.h; echo 1 > app'
    mkdir -p v/.cache/clangd
    touch v/.cache/clangd/index v/.a.h.swp
    copy v/app
    silent in_volume 'echo 2 > a.h'
    expect "$(< v/a.h)" 2
    test v/app -ot v/b.h

    touch v/a.o
    says 'home has built there, as .*/v/a.o shows' in_volume 'echo 3 > a.h; rm b.h'
    afield agent stop
    in_volume 'echo 4 > a.h' 2> "$said"
    expect "$(grep -c 'home has built' "$said"; cat v/a.h v/b.h)" $'0\n2\n1'

    rm v/a.o
    run true
    expect "$(cat v/*.h v/app)" $'4\n1\n1'
    echo own > v/a.h
    says 'home has built there' in_volume 'rm a.h; echo 5 > c.h'
    expect "$(cat v/*.h)" $'own\n1'
}

results() {
    approve '"v/*.csv", "v/app"'
    printf 'report: v/a.csv\n\tcp $< $@\n' > Makefile
    for score in 1 2; do
        silent in_volume "echo $score > a.csv"
        make
        expect "$(< report)" $score
        touch v/a.o
        run true
    done

    hold 'exec 3> a.csv; echo 3 >&3' true
    says "a.csv: another job is writing it, so home's copy is outdated" run --quiet true
    release
    echo own > v/a.csv
    for _ in 1 2; do says 'v/a.csv: home has its own file there' run --quiet true; done
    copy v/a.csv --force
    silent in_volume 'echo 4 > a.csv'
    says 'no longer has a.csv' run --quiet rm v/a.csv
    silent run true
    expect "$(< v/a.csv)" 4

    in_volume 'cp /bin/echo app; ln -s app link'
    copy v
    expect "$(run v/app one; PATH=$PWD/v:$PATH run link two)" $'one\ntwo'
    cp /bin/true v/app
    refuses 'hidden by a volume' run v/app
}

# The agent has its own umask and descriptors.
as_the_job_would() {
    approve '"v"'
    (umask 002; in_volume 'mkdir inner; echo 1 > inner/a.csv')
    expect "$(stat -c %a v/inner v/inner/a.csv | xargs)" '775 664'

    echo same > v/b.csv
    run true
    silent in_volume 'echo same > b.csv'
}

ignored() {
    git init -q
    approve '"v/**/*.h"'
    in_volume 'mkdir debug empty shown; echo "*" | tee debug/.gitignore empty/.gitignore ../w/.gitignore
        echo "*.o" > shown/.gitignore; touch debug/a.h shown/b.h ../w/app'
    copy w/app
    expect "$(git status --porcelain -uall v w; ls v)" $'?? v/shown/b.h\ndebug\nshown'

    silent in_volume 'echo "*" > .gitignore'
    expect "$(git status --porcelain -uall v w)" ''
    echo own > v/.gitignore
    run true
    silent in_volume 'echo 2 > debug/a.h'
    expect "$(cat v/.gitignore v/debug/a.h)" $'own\n2'
}

emptied() {
    approve '"v/*.h"'
    in_volume 'echo "*" > .gitignore; touch a.h ../w/app'
    copy w/app
    for volume in w v; do
        rm -rf $volume/*
        refuses "/$volume has been cleaned at home, but its volume on big still has files" run --quiet true
        afield node volumes big --adopt $volume
        silent run true
    done

    # The copies at a job's end do not conceal it.
    hold true true
    rm -rf v/*
    release
    refuses '/v has been cleaned at home' run true
}

failing() {
    approve '"v/*.h"'
    refuses 'more than 4096 files or 64 MiB' in_volume 'truncate -s 65M big.h; exit 3'
    says 'narrow its patterns' in_volume 'rm big.h; seq -f %g.h 4097 | xargs touch'
    expect "$(files)" ''
    in_volume 'rm *.h; echo 1 > a.h'

    chmod a-w v
    says 'cannot copy .*/v/a.h: Permission denied' in_volume 'echo 2 > a.h'
    chmod u+w v
    silent run true
    expect "$(< v/a.h)" 2

    says 'cannot copy .*/v/a.h: Permission denied' in_volume 'echo 3 > a.h; chmod 0 a.h'
    expect "$(< v/a.h)" 2
    for record in "${XDG_STATE_HOME:-$HOME/.local/state}"/afield/copies/*.lock; do
        sed -i 's/"version":2/"version":3/' "${record%.lock}"
    done
    says 'from a newer afield' in_volume 'rm a.h'
    expect "$(< v/a.h)" 2
}

# Another copy has the directory, so the job's own is still waiting when its session ends.
stopped() {
    approve '"v/*.h"'
    lock=$(echo "${XDG_STATE_HOME:-$HOME/.local/state}"/afield/copies/*.lock)
    is_wanted() { (($(find /proc/[0-9]*/task/*/fd -lname "$lock" 2> /dev/null | wc -l || :) > 1)); }
    mkfifo ../unlock
    flock -o "$lock" sh -c ': > ../locked; read x < ../unlock' &
    await test -e ../locked
    in_volume 'echo 1 > a.h; exit 7' 2> "$said" &
    job=$!
    await is_wanted
    afield agent stop --force
    status=0
    wait $job || status=$?
    expect $status 7
    grep -q 'the connection to the node has ended' "$said"

    echo > ../unlock
    run true
    expect "$(< v/a.h)" 1
}

concurrent() {
    approve '"v/*.h"'
    in_volume 'echo whole > a.h'
    hold 'exec 3> a.h; echo head >&3' 'echo tail >&3'
    says 'shares the volume' in_volume 'echo 1 > b.h'
    expect "$(wc -l < "$said")" 1
    expect "$(cat v/a.h v/b.h)" $'whole\n1'
    release
    expect "$(< v/a.h)" $'head\ntail'

    # A job with a layer has a session of its own.
    for round in 1 2 3; do
        pids=
        for name in c d e f; do
            options=$([ $name != c ] || echo --no-network)
            run $options sh -c "echo $round > v/$name.h" 2>> "$top/errors" &
            pids+=" $!"
        done
        for pid in $pids; do wait $pid; done
        expect "$(cat v/[c-f].h | xargs)" "$round $round $round $round"
    done
    expect "$(grep -v 'shares the volume' "$top/errors")" ''
}

editor() {
    cat > CMakeLists.txt <<'END'
cmake_minimum_required(VERSION 3.16)
project(p C)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
configure_file(config.in config.h)
add_custom_command(OUTPUT made.h COMMAND sed s/^/\#define\ MADE\ / ${CMAKE_SOURCE_DIR}/made.in > made.h DEPENDS made.in VERBATIM)
add_executable(app app.c made.h)
target_include_directories(app PRIVATE ${CMAKE_BINARY_DIR})
END
    echo '#define CONFIGURED 10' > config.in
    echo 1 > made.in
    printf '%s\n' '#include "config.h"' '#include "made.h"' 'int main(void) { return CONFIGURED + MADE; }' > app.c
    afield init --approve
    build='cmake -B build && cmake --build build'
    run sh -c "$build; mkdir -p build/_deps/x-src/include; touch build/_deps/x-src/private.h build/_deps/x-src/include/x.h"
    expect "$(find build -type f -printf '%P\n' | LC_ALL=C sort | xargs)" '_deps/x-src/include/x.h cmake_install.cmake compile_commands.json config.h made.h'

    # The edit precedes the copy, as one during a job does.
    echo 2 > made.in
    rm -r build
    afield node volumes big --adopt build
    run true
    expect "$(< build/made.h)" '#define MADE 1'
    sh -c "$build"
    expect "$(build/app || echo $?)" 12
}

patterns() {
    approve ''
    in_volume 'mkdir -p run1 run2/deep; for name in run1/a.pt run2/b.pt run2/deep/c.pt run2/log "x[1]" x1 x2; do echo "$name" > "$name"; done
        ln -s run2/b.pt last; ln -s "$PWD/run1" best; ln -s ../afield.toml out; touch ../w/d'
    refuses 'v/\*.none: the volume has no such file' copy 'v/*/*.pt' 'v/*.none'
    expect "$(files)" ''
    copy 'v/*/*.pt' 'v/x[1]'
    expect "$(files)" 'run1 run1/a.pt run2 run2/b.pt x[1]'
    rm -r v
    copy 'v/**/c.pt' 'v/x[1-2]'
    expect "$(files)" 'run2 run2/deep run2/deep/c.pt x1 x2'

    rm -r v
    copy v/last v/best v/out
    expect "$(files; cat v/last v/best/a.pt; readlink v/out)" $'best best/a.pt last out\nrun2/b.pt\nrun1/a.pt\n../afield.toml'
    rm -r v
    copy v
    expect "$(readlink v/last)" run2/b.pt
    copy v/last
    test ! -L v/last

    # An obstacle in the second volume stops the copy from the first.
    afield node volumes big --adopt v
    in_volume 'echo new > x1'
    echo own > w/d
    refuses "w/d: home's file is newer" copy v/x1 w/d
    rm w/d
    chmod a-w w
    refuses 'w/d: Permission denied' copy v/x1 w/d
    chmod u+w w
    expect "$(cat v/x1; find . -name '.afield-copy-*')" x1
}

busy() {
    approve ''
    in_volume 'echo whole > model; echo 1 > other'
    copy v
    hold 'echo 2 > other; exec 3> model; echo head >&3' 'echo tail >&3'
    refuses 'v/model: a job is writing it' copy v
    expect "$(cat v/model v/other)" $'whole\n2'
    says 'still writing .*/v/model' copy v --force
    expect "$(cat v/model v/.afield-kept/1/model)" $'head\nwhole'
    release
    copy v
    expect "$(< v/model)" $'head\ntail'
}

# The node loses its disk, and `w` is a build directory.
replaced() {
    touch Cargo.toml
    export CARGO_TARGET_DIR=w
    approve '"v/last", "w/app"'
    train() { in_volume "echo \$((\$(cat last 2> /dev/null) + $1)) > last; ls ../w; echo 1 > ../w/app"; }
    replace() { afield agent stop; rm -r "$(afield node volumes big --json | grep -Po '"node_path": *"\K[^"]*(?=/[^/]*/data)' | head -1)"; afield agent stop; }
    train 12
    replace
    expect "$(train 1 2> "$said"; cat v/last v/.afield-kept/1/last)" $'13\n12'
    grep -q '/v on big starts with the 1 file' "$said"

    afield node volumes big --remove v
    says 'starts without home.s copies' train 2
    expect "$(cat v/last v/.afield-kept/2/last)" $'2\n13'
}

checkouts() {
    export GIT_{AUTHOR,COMMITTER}_{NAME,EMAIL}=someone GIT_CONFIG_GLOBAL=/dev/null
    is_clean() { expect "$("$@" git status --porcelain -uno)" ''; }
    git init -q -b main
    approve ''
    mkdir -p w
    echo '*.o' > w/.gitignore
    git add .
    git commit -qm first
    git switch -qc topic
    mkdir -p v/tools
    echo release > v/tools/release.sh
    ln -s tools/release.sh v/link
    git add v
    git commit -qm scripts
    git switch -qc ignoring main
    echo '*.a' > w/.gitignore
    git commit -qam patterns
    git switch -q main

    # A placeholder follows either side's checkout.
    is_clean run
    run git switch -q ignoring
    is_clean env
    git switch -q main
    is_clean run

    # A job that leaves the branch again has done no harm.
    hold 'cd ..; git switch -q topic' 'git switch -q main'
    is_clean env
    release
    test ! -e v/tools/release.sh

    # As natively, git has removed the directory with its last file.
    run mkdir v
    hold 'cd ..' 'echo >> afield.toml; git commit -qam edit; rm -r v/*; git restore -s @~ afield.toml'
    git switch -qc other topic
    release
    expect "$(git show --format= --name-status)" $'M\tafield.toml'
    git switch -qf main

    expect "$(run git merge -q topic 2> "$said" || echo $?)" 125
    grep -q 'volume v now covers v/link, which git tracks' "$said"
    is_clean env
}

open_at_home() {
    approve ''
    in_volume 'for name in runs.db runs.db-wal other; do echo node > $name; done'
    for name in runs.db runs.db-wal; do echo home > v/$name; done

    exec 3>> v/runs.db
    refuses 'runs.db: a program at home has it open for writing' copy v --force
    expect "$(cat v/{runs.db,runs.db-wal,other} | xargs)" 'home home node'
    exec 3< v/runs.db
    copy v --force
    expect "$(cat v/{runs.db,runs.db-wal} | xargs)" 'node node'
}

journals() {
    approve ''
    cat > fill.py <<'END'
import os, sqlite3, sys
db = sqlite3.connect('v/runs.db')
db.execute('pragma journal_mode = wal')
db.execute('create table if not exists run(score)')
db.executemany('insert into run values (?)', [(n,) for n in range(int(sys.argv[1]))])
db.commit()
print(db.execute('select count(*) from run').fetchone()[0], flush=True)
if sys.argv[2:]:
    os._exit(0)
db.close()
END
    run python3 fill.py 1
    copy v
    python3 fill.py 1 crash
    run python3 fill.py 499
    in_volume 'echo 1 > other'
    refuses 'runs.db: home has the journal of another version' copy v --force
    expect "$(cat v/other; python3 fill.py 0)" $'1\n2'

    # The volume's own journal comes with its database, and never without it.
    run python3 fill.py 100 crash
    refuses "runs.db-wal: it would damage home's version" copy v/runs.db-wal
    copy v/runs.db --force
    expect "$(python3 fill.py 0)" 600

    hold 'exec 3>> runs.db-wal' true
    refuses 'runs.db: it belongs with runs.db-wal' copy v --force
    release
}

"$1"
