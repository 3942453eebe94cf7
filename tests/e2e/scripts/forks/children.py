import glob, os, subprocess, threading

own, names = os.getpid(), {}
def start(name):
    child = subprocess.Popen("cat", stdin=subprocess.PIPE)
    names[str(child.pid)] = name
    return child
def show(text): print([names.get(word, word and "other") for word in text.split(" ")])

path = f"/proc/{own}/task/{own}/children"
kept = os.open(path, os.O_RDONLY)
def look():
    for name in path, f"/proc/self/task/{own}/children", "/proc/thread-self/children":
        show(open(name).read())
    show(os.pread(kept, 999, 0).decode())

look()
first, second = start("first"), start("second")
look()
show(subprocess.check_output(["cat", path], text=True))

first.stdin.close()
os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT)
look()
first.wait()
look()

def in_thread():
    third = start("third")
    look()
    print(sorted(names[pid] for name in glob.glob(f"/proc/{own}/task/*/children") for pid in open(name).read().split()))
    third.stdin.close()
    os.waitid(os.P_PID, third.pid, os.WEXITED | os.WNOWAIT)
    look()
    third.wait()
thread = threading.Thread(target=in_thread)
thread.start()
thread.join()
second.communicate()
look()
