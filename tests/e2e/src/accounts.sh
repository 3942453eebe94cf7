# Creates the test accounts. Runs as root in a private mount namespace.
#
# Arguments: a mount point, the Rust toolchain, a directory for caches, the first ids of two subordinate ranges, and the
# name and id of four users: home's and the node's with those ranges, then those without.
umask 022
mount -t tmpfs -o mode=755 afield-e2e "$1"
cd "$1"

# The toolchain is usually in a home directory that other users cannot enter. An emulated machine has none.
mkdir rust
[ ! -d "$2" ] || mount --bind -o ro "$2" rust

# Build caches outlive a test. The default ACL lets each account write what another has created, and the mode of the
# parent keeps the machine's other users out.
caches=$3/shared
mkdir -p -m 700 "$caches"
mkdir -p "$caches/all"
setfacl -m o::rwx,d:u::rwx,d:g::rwx,d:o::rwx "$caches/all" 2> /dev/null && cache=$caches/all

printf '%s:%d:65536\n' "$6" "$4" "$8" "$5" | tee subuid > subgid
shift 5
cp /etc/passwd /etc/group .
while (($#)); do
    sed -i "/^$1:/d; /^$3:/d" passwd group
    printf '%s:x:%d:%d::/:/bin/sh\n' "$1" "$2" "$2" "$3" "$4" "$4" >> passwd
    printf '%s:x:%d:\n' "$1" "$2" "$3" "$4" >> group

    # Lets home's user, and nobody else, act as the node's.
    install -d -m 700 -o "$2" -g "$2" "$1"
    install -m 6755 -o "$4" -g "$4" "$(command -v setpriv)" "$1"

    # Without ACLs, each account has its own cache. `tests/run` changes its owner when it ends.
    if [ -z "${cache-}" ]; then
        mkdir -p "$caches/$2"
        chown -R "$2:$2" "$caches/$2"
    fi
    mkdir "$1/cache"
    mount --bind "${cache-$caches/$2}" "$1/cache"
    shift 4
done

for file in passwd group subuid subgid; do
    touch -r /etc/$file $file
    mount --bind $file /etc/$file
done
