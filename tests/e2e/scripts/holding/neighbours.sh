# shellcheck shell=sh disable=SC2154
# A job on $node holds a checkout, in which an editor saves, git runs, and the same program runs at home.
mkdir -p checkout/package0 checkout/package1 checkout/package2
cd checkout || exit
git() { command git -c user.name=a -c user.email=a@example.org "$@"; }
git init -q; echo text > README; git add README
git commit -qm first

(until [ -e ../stop ]; do date +%N > .README.new; mv .README.new README; git status; git stash; done > /dev/null) &
editor=$!
trap ': > ../stop; wait' EXIT
afield run --stay --on "$node" --own . python3 -S ../run.py job &
job=$!
await test -e report0
python3 -S ../run.py home
wait $job
: > ../stop; wait $editor

for side in j h; do test "$(cat log* | tr -cd $side | wc -c)" = 60; done
test "$(grep -lx passed report* | wc -l)" = 60
test "$(find package* -type f | wc -l)" = 60
for number in $(seq 0 59); do grep -qx "code $number" package*/*/"module$number"; done
