# Runs jobs whose program, directory and options have a name that is not UTF-8. Without $AF, prints what they should.
. "$HELPERS"
set -e
name=$'caf\xe9\n.'
afield=${AF%% *}
run() { if [ "$AF" ]; then "$afield" run "$@"; else while [ "$1" != -- ]; do shift; done; "${@:2}"; fi; }

mkdir "$name"; cd "$name"; mkdir "hidden $name"
cp /bin/bash "$name"
export TMPDIR=$PWD VALUE=$name
show='read -rd "" comm < /proc/self/comm; printf "%q " "$VALUE" "${PWD##*/}" "$0" "$comm"; echo'

run --on embedded --hide "hidden $name" --read-only . -- "./$name" -c "$show"
run --on embedded --private-tmp -- "./$name" -c "$show"
run --spread -- "./$name" -c "$show"

script=": > ready; until [ -e go ]; do :; done; $show"
if [ "$AF" ]; then
    "./$name" -c "$script" &
    await test -e ready
    "$afield" checkpoint $! -o "saved $name" > /dev/null
    kill $!; wait $! || :
    : > go; "$afield" restore "saved $name"; rm "saved $name"
else
    : > go; "./$name" -c "$script"
fi
