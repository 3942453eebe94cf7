# Commits, stashes and rebases as often as the argument says. Each commit also has a file that home commits.
# shellcheck shell=sh
set -eu
cd main
for round in $(seq "$1"); do
    echo "$round" >>src/lib/a; echo "$round" >src/same; git add src; git commit -qm "job $round"
    echo stashed >>src/lib/a; git stash -q; git stash pop -q; git checkout -q src
    git rebase -q "$(git rev-parse main)"
    git branch "done/$round"
    git reset -q --hard main; git checkout -q "done/$round" -- src; git commit -qm squashed
done
