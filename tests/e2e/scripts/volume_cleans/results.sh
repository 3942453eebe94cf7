# shellcheck shell=bash disable=SC2154
answer() { echo "$1" | script -qefc "afield run --on big sh -ec '$2'" /dev/null >"$top/screen"; }
unpack
job 'echo weights >out/model'
equal "$(ls -A out)" ''

rm -r out
refuses "out has been cleaned at home.*--adopt $PWD/out.*--remove $PWD/out" job 'touch ran'
if answer '' 'touch ran'; then false; fi
test ! -e ran
answer keep 'test -e out/model'
equal "$(output 'cat out/model')" weights

unpack
refuses 'out has been replaced' job true
answer empty 'test ! -e out/model'
equal "$(cat "$(stored | tail -n 1)/aside/model")" weights

# A result that git has put back is still a copy.
unpack 'copy = ["out/last"]'; volumes --remove out; job 'echo 1 >out/last'
git stash -q --all; git stash pop -q; volumes --adopt out
job 'echo 2 >out/last'; equal "$(< out/last)" 2
