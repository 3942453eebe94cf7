# Like Docker's profile, this filter fails unshare with EPERM, and clone3 with ENOSYS.
python3 - >profile <<'END'
import errno, os, struct, sys
LOAD, JUMP_IF_EQUAL, RETURN, ERRNO, ALLOW = 0x20, 0x15, 0x06, 0x50000, 0x7FFF0000
UNSHARE, CLONE3 = {"x86_64": 272, "aarch64": 97}[os.uname().machine], 435
program = [(LOAD, 0, 0, 0)]
for number, error in {UNSHARE: errno.EPERM, CLONE3: errno.ENOSYS}.items():
    program += [(JUMP_IF_EQUAL, 0, 1, number), (RETURN, 0, 0, ERRNO | error)]
for instruction in *program, (RETURN, 0, 0, ALLOW):
    sys.stdout.buffer.write(struct.pack("HBBI", *instruction))
END
mounts=$(for path in /bin /lib /lib64 /proc /sys /tmp /usr $PWD; do echo -n "--bind-try $path $path "; done)
sed -i "s|^exec |exec 3<$PWD/profile bwrap $mounts --dev /dev --dir /.dockerenv --seccomp 3 |" bin/ssh

advice='container cannot be a node.*virtual machine.*--device /dev/fuse.*seccomp=unconfined'
refuses "$advice" afield node add rented ssh://rented
refuses "$advice" afield run --on ssh://rented true
