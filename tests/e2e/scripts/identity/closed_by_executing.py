import mmap, os
os.set_inheritable(3, False)
memory = mmap.mmap(3, 4)
ended = set()
for round in range(40):
    child = os.fork()
    if not child:
        os.execvp("true", ["true"])
    with open(f"/proc/{child}/stat") as stat:
        stat.read()
    ended.add(os.waitpid(child, 0)[1])
print(ended, memory[:])
