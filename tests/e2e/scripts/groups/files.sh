# compare GROUP OPTIONS...: a job with these options must give files the same groups as a native run by a member of GROUP.
compare() {
    local group=$1 way
    cat > tools.sh <<'END'
set -e
# A spread job runs its programs at home until it has heard from the node.
[ "${PWD##*/}" = native ] || [ -z "${AFIELD_GO-}" ] || until afield log | grep -q ' start '; do sed -n p /dev/null; done
sed -i s/a/b/ edited
cp -p source copied
cp -a tree copied_tree
echo c > named; chgrp "$1" named
install -g "$1" source installed
mkdir unpacked; tar -cf - tree | tar -xpf - --same-owner -C unpacked
rsync -a tree/ synchronized/
chgrp -R "$(id -g)" tree
chgrp 4999 source 2>&1 || :
python3 ../calls.py "$1"
END

    for way in native job; do
        mkdir $way; cd $way
        mkdir -p tree/sub; echo a | tee edited source > tree/sub/file; ln -s sub/file tree/link
        with $own $group chgrp -hR $group edited source tree; chmod 660 edited source
        local run=(env)
        [ $way = native ] || run=(afield run --on $node "${@:2}" --)
        with $own $group "${run[@]}" sh ../tools.sh $group > output
        find . -printf '%p %G %m %y\n' | sort | cat output - > ../$way.seen
        cd ..
    done

    grep -qx "./edited $group 660 f" native.seen
    diff native.seen job.seen >&2
    afield log | grep ' start ' > /dev/null
}

# A colleague's file gets a new owner, but keeps its group.
edit_theirs() {
    with $own 4242 afield run --on $node "$@" sed -i s/a/b/ theirs
    [ "$(stat -c '%u %g %a' theirs) $(cat theirs)" = "$(id -u) 4242 660 b" ]
}

# The layers also apply to a change of the group.
layers() {
    mkdir fixed scratch hidden; touch {fixed,scratch,hidden}/file
    for option in --read-only=fixed --hide=hidden; do
        if with $own 4242 afield run --on $node $option chgrp 4242 ${option#*=}/file; then false; fi
    done
    with $own 4242 afield run --on $node --scratch=scratch sh -c 'chgrp 4242 scratch/file; stat -c %g scratch/file' > seen
    [ "$(cat seen)" = 4242 ]
    [ "$(stat -c %g {fixed,scratch,hidden}/file | uniq)" = $own ]
    LAYERS=1 compare 4242 --hide=$top/hidden
}

# A restricted node changes groups only where it may write.
restricted() {
    mkdir granted shown; touch {granted,shown}/file; ln -s ../shown/file granted/link
    printf '%s\n' '[node.lent]' "address = '$node'" 'restrict = true' "read = ['$top/shown']" >> $XDG_CONFIG_HOME/afield/config.toml
    cd granted
    with $own 4242 afield run --on lent sh -ec 'cat link; chgrp 4242 file; chgrp -h 4242 link; ! chgrp 4242 link'
    [ "$(stat -c %g file link ../shown/file | xargs)" = "4242 4242 $own" ]
}
