# shellcheck shell=bash
set -e
git init -q -b main main
cd main
git config user.name test; git config user.email test@example.invalid; git config maintenance.auto false
mkdir -p src/lib; echo 1 >src/lib/a; echo 1 >b; git add -A; git commit -qm first
git switch -qc topic
for number in 1 2; do echo $number >>src/lib/a; git commit -qam $number; done
git worktree add -q -b other ../linked
git switch -q main; echo 2 >b; git commit -qam second; git switch -q topic
