# The node opens a system file by itself the second time, and is then not told of its close.
$AF python3 - <<'END'
import fcntl, os, struct

def is_locked_by_us():
    if (child := os.fork()) == 0:
        query = struct.pack('hhqqi', fcntl.F_WRLCK, 0, start, 1, 0)
        os._exit(struct.unpack('hhqqi', fcntl.fcntl(probe, fcntl.F_GETLK, query))[0] != fcntl.F_UNLCK)
    return os.waitpid(child, 0)[1] != 0

# No concurrent test locks this byte.
start = int.from_bytes(os.urandom(6), 'little')
probe = os.open('/usr/bin/env', os.O_RDONLY)
for _ in range(2):
    file = os.open('/usr/bin/env', os.O_RDONLY)
    fcntl.lockf(file, fcntl.LOCK_SH, 1, start)
    print(is_locked_by_us())
    os.close(file)
    print(is_locked_by_us())
END
