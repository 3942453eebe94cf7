# Checks that guests cache the working directory and see home's changes at once. Emulated machines run this too.
set -e
mkdir -p tree/build
for i in $(seq 20); do echo "$i" > "tree/build/$i"; done

# On a shared file system, each round of polling invalidates the files whose ctime is younger than two seconds.
has_aged() { [ $(($(date +%s) - $(stat -c %Z tree/build/20))) -gt 2 ]; }
[ -z "$IS_SHARED" ] || await has_aged

coproc guest { exec $AF bash -c 'while read -r line; do eval "$line"; echo .; done'; }
pid=$guest_PID
exec 3>&"${guest[1]}" 4<&"${guest[0]}"
ask() {
    echo "$1" >&3
    while read -r line <&4 && [ "$line" != . ]; do echo "$line"; done
}
same() {
    local found
    found=$(ask "$1")
    [ "$found" = "$(eval "$1")" ] || { echo "after '$2' the guest sees: $found"; exit 1; }
}

if [ -n "$AF" ]; then
    trips() { "${AF%% *}" explain "$pid" | sed -n 's/^The job has waited for home \([0-9]*\) time.*/\1/p'; }
    # Each byte of a command can take a round trip too.
    ask 's() { for i in {1..20} {1..20} {1..20}; do [ -s tree/build/$i ]; [ -e tree/no$i ]; done; }; s'
    before=$(trips)
    ask s
    count=$(($(trips) - before))
    [ "$before" -gt 0 ] && [ $count -lt 30 ] || { echo "120 warm lookups took $count round trips"; exit 1; }
fi

look='for f in tree/*; do [ -x $f ]; echo $f $?; [ ! -f $f ] || { mapfile text < $f; echo ${text[*]}; }; done'
for change in 'echo 1 > a' 'echo 2 >> a' 'chmod +x a' 'ln a no1' 'echo 3 > no1' 'echo 4 > b; mv b a' 'rm no1' 'rm a; echo 5 > a'; do
    (cd tree; eval "$change")
    same "$look" "$change"
done

# A new directory may get the inode number of a removed one.
build='mkdir tree/out; echo $RANDOM > tree/out/a; read text < tree/out/a'
ask "$build; rm -r tree/out; $build"
same 'cat tree/out/a' 'a rebuild'
rm -r tree/out
eval "$build"
same 'cat tree/out/a' 'a rebuild at home'
echo 'exit 0' >&3
wait "$pid"

# The second job leaves prefetched opens unused.
$AF cat tree/build/* > /dev/null
$AF cat tree/build/1 tree/build/10
rm -r tree
