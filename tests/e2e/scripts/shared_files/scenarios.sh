launcher
mkdir server shared
job() { afield run --stay --on cluster -- "$@"; }
# same SCRIPT: a new job prints what a process at home does.
same() { equal "$(set +x; job bash -c "$1" 2>&1 || echo status $?)" "$(bash -c "$1" 2>&1 || echo status $?)"; }

# sftp OPTIONS: mounts `server` with sshfs.
sftp() {
    printf '#!/bin/sh\nexec /usr/lib/openssh/sftp-server\n' > transport
    chmod +x transport
    sshfs -o "ssh_command=$W/transport,attr_timeout=0,entry_timeout=0,$1" "localhost:$W/server" shared
}

# image SIZE MKFS...: mounts a new file system at `shared`.
image() {
    truncate -s $1 disk
    "${@:2}" disk
    mount -o loop disk shared
}

locks() {
    share -o attr_timeout=0,entry_timeout=0,negative_timeout=0
    cat > locks.py <<'END'
import fcntl, os, struct, sys, threading
from pathlib import Path
mine, theirs = (Path(side, sys.argv[1]) for side in ("shared", "server"))
(mine / "locks").mkdir(parents=True)
at = lambda name: mine / "locks" / name
files = [open(at(name), "w") for name in "abc"] + [open("local", "w")]

def after_waiting():
    threading.Timer(0.05, fcntl.flock, (files[0], fcntl.LOCK_UN)).start()
    fcntl.flock(rival, fcntl.LOCK_EX)

rival = open(at("a"))
locks = {
    "create": lambda: open(at("1"), "x"),
    "mkdir": lambda: os.mkdir(at("2")),
    "link": lambda: os.link(at("1"), at("3")),
    "symlink": lambda: os.symlink("1", at("4")),
    "rename": lambda: os.rename(at("3"), at("5")),
    "unlink": lambda: os.unlink(at("5")),
    "rmdir": lambda: os.rmdir(at("2")),
    "flock": lambda: fcntl.flock(files[0], fcntl.LOCK_EX),
    "contended": after_waiting,
    "record": lambda: fcntl.lockf(files[1], fcntl.LOCK_EX),
    "ofd": lambda: fcntl.fcntl(files[2], fcntl.F_OFD_SETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 0, 0, 0)),
    "local": lambda: fcntl.flock(files[3], fcntl.LOCK_EX),
    "many": lambda: [os.mkdir(at(f"m{number}")) for number in range(40)],
}
for kind in locks:
    (theirs / kind).mkdir()
    for name in "old", "grown":
        (theirs / kind / name).touch()
for kind, lock in locks.items():
    look = lambda: [path.exists() and path.stat().st_size for path in map((mine / kind).joinpath, ("new", "old", "grown"))]
    before = look(), look()
    (theirs / kind / "old").rename(theirs / kind / "new")
    (theirs / kind / "grown").write_text("row")
    lock()
    print(kind, before, look())
END
    python3 -S locks.py native > expected
    job python3 -S locks.py guest > found
    diff expected found
}

# The server's clock is years behind, and a directory is empty after a rewind.
frozen_times() {
    sftp dir_cache=no
    fill() { yes $1 | head -c 9 > small; yes $1 | head -c 99K > medium; yes $1 | head -c 5M > large; }
    for change in 'fill a; ln -s a link' 'fill b' 'echo 1 > new' 'ln -sfn b link' 'mv new other' 'rm other; mkdir new; fill c'; do
        (cd server; eval "$change"; touch -hd 2020-01-01 . *)
        same 'cd shared; stat -c "%n %F" new other; readlink link; head -n 1 small medium large; echo *'
    done
}

stale_listing() {
    mkdir server/results
    touch -d 2020-01-01 server server/results
    sftp dcache_timeout=600
    same 'ls shared/results; cat shared/results/1'
    echo done | tee server/results/{1,2}
    same 'cat shared/results/{1,2}'
}

# rclone finishes a file at the first close of any copy of its descriptor.
no_early_close() {
    rclone mount --config /dev/null --cache-dir $W/rclone server shared &
    await mountpoint -q shared
    is_protected() { pgrep -P "$(afield agent status | awk '$1 == "agent" { print $2 }')" -f '^afield: a guest executes'; }

    mkfifo gate
    job perl -e 'open F, ">shared/file"; syswrite F, "a"; <STDIN>; syswrite F, "b" or die $!; close F or die $!' <> gate &
    await test -e shared/file
    await is_protected
    echo > gate
    wait $!
    test "$(cat shared/file)" = ab
}

reused_numbers() {
    rclone mount --config /dev/null --cache-dir $W/rclone server shared &
    await mountpoint -q shared
    # mv itself would compare the numbers.
    local script='mkdir shared/$0; cd shared/$0
        mv() { perl -e "rename shift, shift or die" $1 $2; }
        for i in 1 2 3; do
            echo $i > next; mv next current; cat current
            echo $i > part; mv part file$i
            mkdir staging; echo $i > staging/in$i; mv staging tree$i
        done
        grep -r . | sort'
    bash -ec "$script" native > expected
    job bash -ec "$script" guest > found
    diff expected found
    diff -r server/native server/guest
    same 'grep -r . shared/native | sort'
}

whole_seconds() {
    image 16M mkfs.ext4 -q -I 128
    # Some version is read and replaced within one second.
    for version in {1..9}; do
        yes $version | head -c 99K > shared/file
        [ "$(job head -n 1 shared/file)" = $version ]
    done
}

quota_group() {
    image 3G mkfs.btrfs -q
    btrfs quota enable shared
    btrfs subvolume create shared/limited
    btrfs subvolume create shared/free
    btrfs qgroup limit 1M shared/limited
    job sh -c '! dd if=/dev/zero of=shared/limited/file bs=1M count=1' 2> message
    grep 'dd: error writing.*quota' message

    # Other subvolumes still have write-behind.
    job dd if=/dev/zero of=shared/free/file bs=4K count=500
    afield explain --shortcuts | grep -E 'write-behind .*[0-9]{3}'
}

encrypted() {
    image 16M mkfs.ext4 -q -O encrypt
    cat > key.py <<'END'
import ctypes, fcntl, os, struct, sys
action, name = sys.argv[1:]
top, secret, descriptor = os.open("shared", 0), name.encode().ljust(64, b"k"), name.encode().ljust(8, b"d")
key = bytearray(struct.pack("I4x32sI36x64s", 2 if name == "v2" else 1, descriptor, 64, secret))
if name != "keyring":
    fcntl.ioctl(top, 0xc0506617, key)  # FS_IOC_ADD_ENCRYPTION_KEY
else:
    call, session = ctypes.CDLL(None).syscall, ctypes.c_long(-3)
    ADD_KEY, KEYCTL = {"x86_64": (248, 250), "aarch64": (217, 219)}[os.uname().machine]
    serial = call(ADD_KEY, b"logon", b"fscrypt:" + descriptor.hex().encode(), struct.pack("I64sI", 0, secret, 64), 72, session)
    assert serial > 0

if action == "create":
    policy = bytes([2, 1, 4, 0, 0, 0, 0, 0]) + key[8:24] if name == "v2" else bytes([0, 1, 4, 0]) + descriptor
    fcntl.ioctl(os.open("shared/" + name, 0), 0x800c6613, policy)  # FS_IOC_SET_ENCRYPTION_POLICY
elif action == "lock" and name == "keyring":
    assert call(KEYCTL, 9, serial, session) == 0  # KEYCTL_UNLINK
elif action == "lock":
    fcntl.ioctl(top, 0xc0406618, key[:40] + bytes(24))  # FS_IOC_REMOVE_ENCRYPTION_KEY
END
    # Gives this shell a session keyring of its own.
    python3 -c 'import ctypes, os
call, KEYCTL = ctypes.CDLL(None).syscall, {"x86_64": 250, "aarch64": 219}[os.uname().machine]
assert call(KEYCTL, 1, None) > 0 and call(KEYCTL, 18) == 0'
    each() { for name in v1 v2 keyring; do python3 key.py $1 $name; done; }
    mkdir shared/{v1,v2,keyring}
    each create
    for name in v1 v2 keyring; do echo secret > shared/$name/file; ln -s file shared/$name/link; done
    each lock
    umount shared; mount -o loop disk shared

    local look='for d in shared/v? shared/keyring; do ls $d; readlink $d/*; cat $d/file $d/link; done'
    same "$look"
    each unlock
    same "$look"
    [ "$(job bash -c "$look" | grep -c secret)" = 6 ]

    # A key stays in use until the agent has released its files.
    python3 key.py lock v1; python3 key.py lock v2
    job true
    is_locked() { python3 key.py lock $1; [ ! -e shared/$1/file ] || { sleep 0.5; false; }; }
    await is_locked v1; await is_locked v2
    same "$look"
}
