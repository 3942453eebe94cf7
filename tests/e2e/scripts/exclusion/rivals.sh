# Runs $scenario of rivals.py on $node, on node2 and at home. The first job owns $own.
ln -s "$(command -v python3)" rival; ln -s /bin/sh probe
on() { afield run --stay --on $node "$@"; }
contained() { afield run --contain --on $node "$@"; }
# A spread job starts its programs at home until it has a node.
spread() {
    AFIELD_GO=probe,rival AFIELD_STAY=grep afield run --spread --on $node sh -c \
        'until ./probe -c "afield ps | grep -q probe"; do :; done; "$@"; exit' - "$@"
}

mkdir old-on old-spread old-contained
for directory in old-on new-on old-spread new-spread old-contained new-contained; do
    set -- ./rival -S rivals.py $scenario $directory
    ([ -z "$own" ] || export AFIELD_OWN=$own; ${directory#*-} "$@" first) & first=$!
    afield run --stay --on node2 "$@" second & second=$!
    "$@" home
    wait $first
    wait $second
    "$@" check
done
test $(checked afield log | grep -E ' start +[0-9]+ on ' | grep -c rival) = 12
