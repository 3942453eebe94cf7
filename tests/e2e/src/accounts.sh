# Creates the test accounts. Runs as root in a private mount namespace.
#
# Arguments: a mount point, the Rust toolchain, a directory for caches, and the name and id of four users: home's and
# the node's with subordinate ids, then those without.
umask 022
mount -t tmpfs -o mode=755 afield-e2e "$1"
cd "$1"

# The toolchain is usually in a home directory that other users cannot enter. An emulated machine has none.
mkdir rust
[ ! -d "$2" ] || mount --bind -o ro "$2" rust
caches=$3
shift 3

printf '%s:%d:65536\n' "$1" 300000 "$3" 400000 | tee subuid > subgid
cp /etc/passwd /etc/group .
while (($#)); do
    sed -i "/^$1:/d; /^$3:/d" passwd group
    printf '%s:x:%d:%d::/:/bin/sh\n' "$1" "$2" "$2" "$3" "$4" "$4" >> passwd
    printf '%s:x:%d:\n' "$1" "$2" "$3" "$4" >> group

    # Lets home's user, and nobody else, act as the node's.
    install -d -m 700 -o "$2" -g "$2" "$1"
    install -m 6755 -o "$4" -g "$4" "$(command -v setpriv)" "$1"

    # Each test has its own namespace, but build caches outlive it. `tests/run` changes their owner when it ends.
    mkdir -p "$caches/$1" "$1/cache"
    [ "$(stat -c %u "$caches/$1")" = "$2" ] || flock "$caches" chown -R "$2:$2" "$caches/$1"
    mount --bind "$caches/$1" "$1/cache"
    shift 4
done

for file in passwd group subuid subgid; do
    touch -r /etc/$file $file
    mount --bind $file /etc/$file
done
