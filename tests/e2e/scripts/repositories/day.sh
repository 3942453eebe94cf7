# Prints all that git knows afterwards. With fixed dates, that is the same on every machine.
# shellcheck shell=sh
set -eu
export GIT_AUTHOR_DATE='2000-01-01 00:00 +0000' GIT_COMMITTER_DATE='2000-01-01 00:00 +0000'
echo 3 >>src/lib/a; git commit -qam third
echo 4 >>src/lib/a; git stash -q; git stash list; git stash pop -q; git commit -qam fourth
git rebase -q main
git branch new/name; git branch -qD new/name; git tag -fam tag tag >/dev/null
git status --short; git for-each-ref; git reflog --format='%H %gs'; git ls-files --stage
git cat-file --batch-all-objects --batch-check
find "$(git rev-parse --git-common-dir)" -name '*.lock' -o -name 'tmp_obj_*'
