# Each function is a test. It runs at home, with the helpers of ../contain/scenarios.sh.

files_in_memory() {
    # Each file fits into its file system. The process of the other job is larger than the writers.
    start python3 -Sc 'import time; data = b"x" * (8 << 20); open("ready", "w"); time.sleep(1000)'
    await test -e ready
    fails 137 'for its files in memory' run sh -c 'for d in /dev/shm $TMPDIR; do head -c 40M /dev/zero > $d/file; done; sleep 1000'
    kill $job
    wait $job || equal $? 143

    local memfd='import os, time; os.posix_fallocate(os.memfd_create("file"), 0, 80 << 20); time.sleep(1000)'
    fails 137 'for its files in memory' run python3 -Sc "$memfd"
}

mapped_files() {
    # The job with the mapping would be the largest if that counted twice.
    start python3 -Sc 'if 1:
        import mmap, os, time
        maps = []
        for file in os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR), os.memfd_create("file"):
            os.ftruncate(file, 10 << 20)
            maps.append(mmap.mmap(file, 0, mmap.MAP_SHARED | mmap.MAP_POPULATE))
        open("ready", "w"); time.sleep(1000)'
    await test -e ready
    fails 137 'limited to 64 MiB' run sh -c 'head -c 44M /dev/zero > /dev/shm/file; sleep 1000'
    kill $job
    wait $job || equal $? 143
}

kept_files() {
    run sh -c 'head -c 15M /dev/zero > $TMPDIR/file' 2> message
    local copy=$(grep -o '/.afield/kept/[0-9a-f]*' message)/file
    equal "$(run stat -c %s $copy)" $((15 << 20))
    # The copy yields, and the job survives.
    run sh -c 'head -c 50M /dev/zero > $TMPDIR/file; while [ -e $0 ]; do sleep 0.02; done; rm $TMPDIR/file' $copy
}

cgroup_files() {
    local file=memory.max
    ! grep -q :memory: /proc/self/cgroup || file=memory/memory.limit_in_bytes
    equal "$(run cat /sys/fs/cgroup/$file)" $((64 << 20))
    equal "$(run find /sys/fs/cgroup -writable)" ''
}

java_heap() {
    equal "$(run java -XX:+PrintFlagsFinal -version 2> message | awk '$2 == "MaxHeapSize" { print $4 }')" $((256 << 20))
}

new_sessions() {
    run python3 -Sc 'if 1:
        import os, subprocess
        children = [subprocess.Popen("cat", stdin=subprocess.PIPE, start_new_session=True) for _ in range(5)]
        for pid in [os.getpid()] + [child.pid for child in children[:-1]]:
            assert open(f"/proc/{pid}/autogroup").read().split()[-1] == "19"
        for child in children:
            child.communicate()'
}

lowered_limits() {
    limit() { $AS_NODE env XDG_CONFIG_HOME="$config" afield trust limit home "$1" > /dev/null; }
    afield run --on node sh -c 'touch plain; exec sleep 1000' &
    start sh -c 'touch ready; exec sleep 1000'
    await test -e plain -a -e ready

    for option in spool=0 spool=10M keep=1 cpus=1 memory=1G guests=50 cache=1G priority=idle; do
        limit none,priority=normal,volumes=yes,$option
        fails 125 "lowered this home's limits (${option%=*})" afield run --on node true
    done
    limit none,priority=normal,spool=2G,keep=40
    afield run --on node true

    # A contained job gets another session.
    equal "$(run sh -c 'stat -f -c %T $TMPDIR')" tmpfs
    kill $(jobs -p)
    wait
}

kernel_interfaces() {
    run python3 -Sc 'if 1:
        import errno, fcntl, os, termios
        from socket import *

        def error(action, *arguments):
            try: action(*arguments)
            except OSError as error: return error.errno

        for protocol in range(1, 32):
            assert error(socket, AF_NETLINK, SOCK_RAW, protocol) == errno.EPROTONOSUPPORT, protocol
        for kind, protocol in (SOCK_STREAM, IPPROTO_SCTP), (SOCK_STREAM, 262), (SOCK_DGRAM, 136):
            assert error(socket, AF_INET, kind, protocol) == errno.EPROTONOSUPPORT, protocol
        for kind in SOCK_SEQPACKET, 6, 10:
            assert error(socket, AF_INET, kind) == errno.ESOCKTNOSUPPORT, kind
        terminal = os.openpty()[1]
        assert error(fcntl.ioctl, terminal, termios.TIOCSETD, bytes(4)) == errno.EINVAL

        termios.tcgetattr(terminal)
        assert (1, "lo") in if_nameindex()
        socketpair(AF_UNIX, SOCK_SEQPACKET), socket(AF_INET, SOCK_DGRAM, IPPROTO_UDP)
        server = create_server(("127.0.0.1", 0))
        client = create_connection(server.getsockname())
        assert error(client.setsockopt, IPPROTO_TCP, 31, b"tls") == errno.ENOENT'
}
