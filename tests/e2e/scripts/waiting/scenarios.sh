set -eux
trap '[ $? = 0 ] || afield log >&2' EXIT

await() {
    local - deadline=$((SECONDS + 120))
    set +x
    until "$@"; do
        [ $SECONDS -lt $deadline ]
        sleep 0.1
    done
}
is_on() { afield ps | grep -q "^ *[0-9]* $1 .*perl"; }
has_logged() { afield log | grep -q "$1"; }

# It keeps a device number in a form that no search of its memory finds.
mkdir out hidden
cat > phases.pl <<'END'
sub view { join ' ', (stat 'out')[0, 1], -e 'hidden' }
$before = view;
until (-e 'compute') { mkdir 'out/a' or die; rmdir 'out/a' or die; select undef, undef, undef, 0.005 }
until (-e 'stop') { $sum += $_ for 1 .. 1e6 }
view eq $before or die "$before has become ", view;
END

phases() {
    afield run --on node "$@" perl phases.pl &
    await is_on embedded
    touch compute
    await has_logged 'on node: it computes again'
    is_on node
    touch stop
    wait $!
}

# tar creates an absolute link last, and only if it recognizes the numbers of its placeholder.
unpacking() {
    mkdir tree
    ln -s /nowhere tree/0
    for i in {1..400}; do echo $i > tree/$i; done
    tar --sort=name -czf archive tree
    cp -a tree out
    afield run --on node tar -C out -xzf archive
    diff -r --no-dereference tree out/tree
    has_logged 'on embedded: it had waited'
}

too_large() {
    afield agent stop
    export AFIELD_SCHEDULING_RESERVE_BYTES=$((1 << 50))
    script -qfec 'afield run --on node perl phases.pl' /dev/null > terminal &
    await has_logged 'home cannot spare its memory'
    await grep -q -- '`--own out`' terminal
    is_on node
    touch stop compute
    wait $!
}
