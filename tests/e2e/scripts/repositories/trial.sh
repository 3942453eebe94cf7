# Runs rounds.sh in a job, while home commits in a worktree, fetches, and runs `git status` and `git gc`.
# shellcheck shell=bash disable=SC2154
git -C linked switch -q main
git clone -q -b main main upstream
git -C main remote add upstream ../upstream
touch committed
trap 'touch stop' EXIT

# Natively too, a git fails if `git gc` removes an empty directory just after its `mkdir`. gc spares these files for two weeks.
for directory in main/.git/objects/{{0..9},{a..f}}{{0..9},{a..f}}; do mkdir -p "$directory"; touch "$directory/tmp_obj_spared"; done

until [ -e stop ]; do
    number=$((${number-0} + 1))
    echo $number >linked/b
    if git -C linked commit -qam "home $number"; then echo "home $number" >>committed; fi
    git -C upstream -c user.name=test -c user.email=test@example.invalid commit -q --allow-empty -m $number
    git -C main fetch -q --no-write-fetch-head upstream || :
    sleep 0.2
done &
until [ -e stop ]; do
    git -C main --no-optional-locks status --short >/dev/null
    git -C main gc -q || :
    sleep 0.2
done &

afield run --stay --on "$node" --own main sh rounds.sh "$rounds"
touch stop
wait
git -C main fsck --strict --no-dangling
equal "$(git -C main log --branches --format=%s | grep '^job' | sort -u | wc -l)" "$rounds"
git -C main log main --reverse --format=%s | grep ^home | diff - committed
