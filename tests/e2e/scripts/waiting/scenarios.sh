set -eux
trap '[ $? = 0 ] || afield log >&2' EXIT

is_on() { afield ps | grep -q "^ *[0-9]* $1 .*perl"; }
has_logged() { afield log | grep -q "$1"; }
# on_terminal FILE ARGUMENTS: a dumb terminal shows no progress.
on_terminal() { TERM=dumb script -qfec "afield run --on node $2" /dev/null > "$1"; }
# spread_from_node SCRIPT: a spread job whose program starts on the node, as a child of a shell that is pinned there.
spread_from_node() {
    afield run --on node true
    ln -s /bin/sh pinned
    AFIELD_GO=pinned afield run --spread --on node sh -c 'nproc; ./pinned -ec "$0; exit"' "$1"
}

# It keeps a device number in a form that no search of its memory finds.
mkdir out
cat > phases.pl <<'END'
sub view { join ' ', (stat 'out')[0, 1] }
$before = view;
until (-e 'compute') { mkdir 'out/a' or die; rmdir 'out/a' or die; select undef, undef, undef, 0.005 }
$child = fork;
until (-e 'stop') { $sum += $_ for 1 .. 1e6 }
view eq $before or die "$before has become ", view;
wait, $? and die "its child has failed" if $child;
END

a_job_stays_on_its_node() {
    for run in 1 2; do
        afield run --on node sh -ec 'for i in $(seq 15); do : > out/file; rm out/file; done'
    done
    [ "$(checked afield log | grep -c ' start .*on node: sh')" = 2 ]
    ! has_logged ' move '
}

a_forced_move_is_announced_once() {
    on_terminal said "sh -ec 'unshare -U true; unshare -U true'"
    [ "$(grep -c 'unshare (.*) has moved home from node: unshare is possible only there' said)" = 1 ]
    on_terminal quiet '--quiet unshare -U true'
    [ ! -s quiet ]
}

# The caller knows only the pid of the job's parent.
a_summarized_job_gets_signals() {
    afield run --summary --on node perl -e '$SIG{USR1} = sub { exit 3 }; mkdir "ready"; sleep 1 while 1' &
    await test -e ready
    afield explain $! | grep perl
    kill -USR1 $!
    wait $! || status=$?
    [ $status = 3 ]
}

a_spread_process_follows_its_phases() {
    # Home has one CPU, so one of two computing processes is better off on the node.
    taskset -cp "$(taskset -cp $$ | grep -o '[0-9]*$')" $$
    spread_from_node 'perl phases.pl' &
    await is_on embedded
    touch compute
    await is_on node
    touch stop
    wait $!
}

a_spread_script_comes_home() {
    echo 'all: # @prefix@ @count@' > Makefile.in
    mkdir native
    (cd native; sh ../configure > said)
    spread_from_node 'cd out; sh ../configure > said'
    diff -r native out
    has_logged 'home from node: it had waited'
}

# tar creates an absolute link last, and only if it recognizes the numbers of its placeholder.
a_spread_archive_is_unpacked_exactly() {
    mkdir tree
    ln -s /nowhere tree/0
    for i in {1..400}; do echo $i > tree/$i; done
    tar --sort=name -czf archive tree
    cp -a tree out
    spread_from_node 'tar -C out -xzf archive'
    diff -r --no-dereference tree out/tree
    has_logged ' move .*embedded'
}
