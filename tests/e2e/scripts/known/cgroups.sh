own=$(sed -n 's/^[0-9]*:memory://p' /proc/self/cgroup)
if [ "$own" ]; then top=/sys/fs/cgroup/memory$own file=memory.limit_in_bytes; else top=/sys/fs/cgroup file=memory.max; fi
top=$top/afield-e2e-$$
mkdir $top
[ "$own" ] || echo +memory > $top/cgroup.subtree_control
mkdir $top/a $top/b
mkfifo to from
$AF bash -c 'while read -r line; do eval "$line"; echo .; done' < to > from & guest=$!
exec 3> to 4< from
say() { echo "$1" >&3; while read -r x <&4 && [ "$x" != . ]; do echo "$x"; done; }
look="for g in a b a b; do { read -r _ < $top/\$g/$file; } 2> /dev/null; echo \$g \$?; done"
look+='; while read -r g; do [[ $g != *afield-e2e-* ]] || echo in ${g##*/}; done < /proc/self/cgroup'
say :
echo $guest > $top/a/cgroup.procs; say "$look"

# Once the guest has left a cgroup, it sees the limit that is set there.
echo 1073741824 > $top/a/$file
say "echo \$\$ > $top/b/cgroup.procs; cat $top/a/$file"; say "$look"

mkdir $top/c; echo $guest > $top/c/cgroup.procs
rmdir $top/b; say "$look"
mkdir $top/b; rmdir $top/a; say "$look"
exec 3>&- 4<&-; wait
rmdir $top/b
await rmdir $top/c $top 2> /dev/null
