# Runs each step while AT_HOME and ON_NODE deny calls, as rules for `deny`, or a file, as `/proc/NAME`. Prints its name and
# `right`, `refused` with afield's message, or `wrong`. Then prints the complaints of `afield doctor`.
home=(deny "$AT_HOME") spreading=("${home[@]}") there=(deny "$ON_NODE")
# The supervisor needs the only listener, so just its agent is denied the file.
[[ $AT_HOME = /* ]] && home=(deny_proc listen "${AT_HOME#/proc/}")
[[ $ON_NODE = /* ]] && there=(deny_proc trace "${ON_NODE#/proc/}")
node=(env {HOME,XDG_CONFIG_HOME,XDG_CACHE_HOME}="$PWD/n" AFIELD_RUNTIME_DIR="$PWD/r")
trap 'afield agent stop --force >&2; kill $(jobs -p); wait' EXIT
exec < /dev/null

# writes PID PATTERN FILE: fails if the process ends before the file has such a line.
writes() { await eval "grep -qs '$2' $3 || ! kill -0 $1 2> /dev/null"; grep -qs "$2" "$3"; }
ask() { "${home[@]}" afield "$@" >> said 2>&1; }
begin() { "${home[@]}" "$@" two_logs > log 2>&1 & job=$!; writes $job 'line 21' log; }
is_right() { grep -av '^afield: ' log | cat - data | cmp -s expected -; }
finish() { touch go; wait $job; status=$?; }
doctor() {
    [[ $ON_NODE ]] && home=("${there[@]/#trace/listen}")
    echo "doctor $("${home[@]}" afield doctor 2>&1 | grep -E '^(  missing|  without|afield:)' | tr '\n' ' ')"
}

run() { begin afield run --on big; finish; }
# The first process always stays at home. If its child does too, that is a refusal.
spread() {
    local home=("${spreading[@]}")
    AFIELD_GO=two_logs begin afield run --spread --on big sh -c '"$0" spread; exit' &&
        { afield ps | grep -q ' big .*two_logs spread' || refused=1; }
    finish
    afield agent stop --force >&2
}
leave() { begin && { ask move $job big || refused=1; }; finish; }
come_home() { begin afield run --on big && { ask move $job home || refused=1; }; finish; }
restore_guest() { restore afield run --on big; }
restore() {
    begin "$@" || { finish; return; }
    ask checkpoint $job -o saved || { refused=1; finish; return; }
    kill $job
    wait $job
    touch go
    ask restore saved
    status=$?
}

mkdir n
touch go
"${home[@]}" two_logs > log 2>&1 && cat log data > expected || exit
"${node[@]}" afield trust admit "$(afield key --fingerprint)" home --options priority=normal >&2
key=$("${node[@]}" afield key --fingerprint)
"${node[@]}" "${there[@]}" afield node --listen 127.0.0.1:0 > listening 2>&1 &
writes $! '^listening on ' listening || { echo "node refused $(tr '\n' ' ' < listening)"; doctor; exit; }
afield trust add big "$(sed -n 's/^listening on //p' listening)" "$key" >&2
afield agent stop --force >&2

for step in run spread leave come_home restore restore_guest; do
    rm -f go log data saved
    : > said
    refused=
    $step

    # A refused command must leave the job unharmed, and a job that has begun must not fail.
    if [[ $status = 0 ]] && is_right; then
        verdict=${refused:+refused}
    elif [[ $status = 125 && ! $refused && (-e saved || ! -e data) ]]; then
        verdict=refused
    else
        verdict="wrong with status $status"
    fi
    echo "$step ${verdict:-right} $(grep -ahv '^line\|^piped' said log | tr '\n' ' ')"
done
doctor
