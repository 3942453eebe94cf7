import os

NAMES = "version cmdline filesystems devices meminfo sys/kernel/ostype self/mountinfo self/cgroup self/status thread-self/children"

# The later rounds find the files in the caches.
for prepare in id, os.fstat, lambda file: os.read(file, 1), lambda _: [os.listdir("/proc"), os.stat(path)]:
    for path in ("/proc/" + name for name in NAMES.split()):
        file = os.open(path, os.O_RDONLY)
        prepare(file)
        try:
            print(path, os.lseek(file, 0, os.SEEK_END))
        except OSError as error:
            print(path, error, os.lseek(file, 0, os.SEEK_CUR), len(os.read(file, 1)))
        os.close(file)
