[ $(id -u) = 0 ] || r=-r
mkfifo to from; mkdir point
cat > inside.sh <<'END'
[ $1 = mounts ] || mount -t sysfs sysfs /sys
$AF bash -c 'while read -r line; do eval "$line"; echo .; done' < to > from &
exec 3> to 4< from
say() { echo "$1; $1" >&3; while read -r x <&4 && [ "$x" != . ]; do echo "$x"; done; }

if [ $1 = mounts ]; then
    look='for name in mounts self/mountinfo; do [[ $(< /proc/$name) = *$PWD/point* ]]; echo $?; grep -c $PWD/point < /proc/$$/${name#*/}; done'
    for change in : 'mount -t tmpfs tmpfs point' 'umount -l point'; do $change; say "$look"; done
    say 'for name in filesystems version; do md5sum /proc/$name; dd bs=7 skip=3 count=2 status=none < /proc/$name; stat -c %s /proc/$name; done'
    say 'head /dev/null /sys/bus/pci/devices/*/{vendor,class} 2>&1'
else
    look='(cd /sys/class/net; echo *; cat a/mtu c/mtu; stat -c %a a/mtu; readlink a/master; ls bridge/brif) 2>&1'
    for change in : 'ip link add name a type veth peer name b' 'ip link set dev a mtu 900' 'chmod 600 /sys/class/net/a/mtu' \
        'ip link add name bridge type bridge' 'ip link set dev a master bridge' 'ip link set dev a name c' 'ip link delete dev c'; do
        $change; say "$look"
    done
fi
exec 3>&- 4<&-; wait
END
if [ $SUBJECT = mounts ]; then unshare $r -m bash -e inside.sh mounts; else unshare $r -mn bash -e inside.sh devices; fi
