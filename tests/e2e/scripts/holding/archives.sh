# Gives tar and git files that have just changed. Both take a new ctime for a change.
set -e
mkdir "$1"
cd "$1"
git init -q
mkdir d
for round in $(seq 8); do
    for name in a b c; do
        echo "$round" > "d/$name$round"
        echo "$round" >> d/log
        test -s d/log
    done
    tar --sort=name -cf - d | tar -tf - | md5sum

    echo "$round" > d/same-size
    git diff-files --name-only
    git add d
    git diff-files --name-only
done
git write-tree
