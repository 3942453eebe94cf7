# shellcheck shell=bash disable=SC2154,SC2046
# Many detached jobs, and the node's queue.

the_node_starts_jobs_by_priority() {
    add_node single cpus=1
    local on=single name record="echo \$AFIELD_JOB >> $gate/order"
    submit first "hold first; $record" --queue
    held first
    for name in low-1 low-2 low-3 dropped-1 dropped-2; do submit $name "$record" --queue; done
    # This one has another snapshot, and so another keeper.
    echo edit > file
    submit high "$record" --queue --priority 5
    says 'low-2' afield queue
    afield queue priority low-3 9
    afield queue remove 'dropped-*'
    is low-1 queued

    go_offline
    release first
    await grep -qsx low-2 "$gate/order"
    equal "$(xargs < "$gate/order")" 'first low-3 high low-1 low-2'
    go_online
    exits 0 afield attach first high 'low-*'
    equal "$(grep -c 'finished with status 0' "$said")" 5
}

jobs_share_the_files_of_an_unchanged_checkout() {
    cat > trial.py <<'END'
import sqlite3, sys
with sqlite3.connect("study.db", timeout=60) as db:
    db.execute("create table if not exists trials(x)")
    db.execute("insert into trials values (?)", sys.argv[1:])
END
    git add .
    for name in 1 2 3 4; do
        submit "trial-$name" "hold all; python3 trial.py $name; echo $name >> table; [ $name != 3 ]"
        git status > /dev/null
    done
    echo edit >> trial.py
    says 'does not share its files.*trial.py has changed' afield run --on box --detach --name later true
    release all
    exits 1 afield attach 'trial-*'
    has_said '^trial-3: finished with status 1'
    equal "$(sort table | xargs)" '1 2 3 4'
    equal "$(python3 -c 'import sqlite3; print(*sqlite3.connect("study.db").execute("select count(*) from trials"))')" '(4,)'
}

jobs_use_all_nodes_and_outlast_the_loss_of_one() {
    add_node other
    local on=any name
    for name in 1 2 3 4; do submit "run-$name" "hold $name; echo \$AFIELD_NODE > result-$name" & done
    wait
    for name in 1 2 3 4; do held $name; done
    kill_all $(keepers other)
    await eval '! keepers other > /dev/null'
    for name in 1 2 3 4; do release $name; done

    exits 125 afield attach 'run-*'
    equal "$(grep -c 'was lost, because other' "$said") $(cat result-* | xargs)" '2 box box'
}
