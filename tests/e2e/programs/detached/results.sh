# shellcheck shell=bash disable=SC2154
# How a detached job's changes come home.

conflicts_are_saved_beside_homes_files() {
    for name in both job home removed kept; do echo base > $name; done
    submit run 'hold run; echo job > both; echo job > job; rm removed kept; mkdir new; echo job > new/file; echo text'
    for name in both home kept; do echo home > $name; done
    mkdir new
    echo home > new/other
    release run

    exits 125 afield attach run
    has_said "both: the job's is both.afield-run"
    equal "$(grep -r '' -- * | sort | xargs)" \
        'both.afield-run:job both:home home:home job:job kept:home new.afield-run/file:job new/other:home'
    echo later > job
    cp -a . "$top/copies/before"
    exits 125 afield attach run
    has_said '^text$'
    equal_trees . "$top/copies/before"
}

a_failed_job_replaces_nothing() {
    echo good > model
    echo good > metrics
    submit run 'echo cut > model; rm metrics; echo trace > log; exit 4'
    exits 4 afield attach run
    equal "$(grep '' -- * | xargs)" 'log:trace metrics:good model:good model.afield-run:cut'
}

other_changes_stay_until_they_are_fetched_or_discarded() {
    mkdir -p ~/.cache
    submit run 'mkdir ~/.cache/model; head -c 5000 /dev/zero > ~/.cache/model/weights; echo 1 > result; git add .; git commit -qm job'
    exits 0 afield attach run
    has_said '\.cache/model: 1 change, 4\.9 KiB'
    has_said '\.git: '
    test -e result -a ! -e ~/.cache/model
    equal "$(git status --short)" '?? result'

    says "added +$HOME/.cache/model/weights" afield changes --job run
    says detached afield storage
    refuses 'still has 1 detached job' afield node remove box
    afield changes --job run --keep ~/.cache
    equal "$(stat -c %s ~/.cache/model/weights)" 5000
    afield changes --job run --discard
    says 'no changes' afield changes --job run
    equal "$(git status --short)" '?? result'
    afield node remove box
}

a_running_jobs_files_can_be_fetched() {
    submit run 'mkdir runs; echo 1 > runs/metrics; echo 1 > model; hold run; echo 2 >> runs/metrics'
    held run
    afield changes --job run --keep runs
    equal "$(ls) $(< runs/metrics)" 'runs 1'
    release run
    afield attach run
    equal "$(grep -r '' -- * | xargs)" 'model:1 runs/metrics:1 runs/metrics:2'
}

a_database_comes_home_with_its_journal() {
    cat > add.py <<'END'
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists t(x)")
db.executemany("insert into t values (?)", [(x,) for x in sys.argv[2:]])
print(*(x for x, in db.execute("select x from t")), flush=True)
if "crash" in sys.argv:
    os._exit(0)
db.close()
END
    python3 add.py study.db base
    submit run 'hold run; python3 add.py study.db crash'
    python3 add.py study.db home
    release run
    exits 125 afield attach run
    equal "$(python3 add.py study.db)" 'base home'
    equal "$(python3 add.py study.db.afield-run)" 'base crash'
}

builds_are_not_misled() {
    printf 'out: in.c\n\tcp in.c out\n' > Makefile
    echo old > in.c
    git add .
    submit run 'hold run; make'
    echo new > in.c
    release run
    afield attach run
    equal "$(< out)" old
    make
    equal "$(< out)" new

    # An ignored input, and a source that the job changes while home builds from its old version.
    printf 'out: in.c config.h\n\tcat in.c config.h > out\n' > Makefile
    echo config.h > .gitignore
    echo old > config.h
    submit ignored 'hold ignored; make' --send config.h
    echo new > config.h
    release ignored
    afield attach ignored
    make
    equal "$(xargs < out)" 'new new'

    submit generator 'echo generated > in.c'
    await is generator finished
    make --always-make
    afield attach generator
    make
    equal "$(xargs < out)" 'generated new'

    echo build > .gitignore
    printf 'cmake_minimum_required(VERSION 3.10)\n' > CMakeLists.txt
    echo 'volumes = ["build"]' > afield.toml
    afield init --approve
    afield run --on box sh -c 'echo day > build/program'
    submit night 'hold night; cat build/program; echo night > build/program'
    afield run --on box sh -c 'echo later > build/program'
    release night
    equal "$(afield attach night)" day
    equal "$(afield run --on box cat build/program)" later
    says 'build/program' afield changes --job night
}

# random_changes SEED
random_changes() {
    local seed status
    for ((seed = $1; seed < $1 + 6 * SCALE; seed++)); do
        mkdir "$top/copies/$seed"
        cd "$_" || exit
        git init -q
        python3 "$top/changes.py" base $seed > /dev/null
        cp "$top/changes.py" .
        cp -a . "$top/copies/$seed.native"
        submit "run-$seed" "hold $seed; python3 changes.py job $seed"

        # Without home's changes, the result must be the native one.
        : > "$logs/home"
        ((seed % 3 == 0)) || python3 changes.py home $seed > "$logs/home"
        release $seed
        status=0
        afield attach "run-$seed" > "$logs/job" || status=$?
        (cd "$top/copies/$seed.native" && python3 changes.py job $seed | diff - "$logs/job")
        if ((seed % 3 == 0)); then
            equal $status 0
            equal_trees . "$top/copies/$seed.native"
        fi

        python3 changes.py list $seed > "$logs/all"
        equal "$(sort -u "$logs/home" "$logs/job" | grep -vxFf "$logs/all")" ''
        equal "$(find . -name '.afield-*')" ''
    done
}
