import os, signal, sys, threading, time

def in_thread():
    if not (child := os.fork()): signal.pause()
    with open("forked", "w") as forked: print(child, file=forked)
    while not os.path.exists("enough"): time.sleep(0.02)

    for _ in range(int(sys.argv[1])): os.waitpid(os.fork() or os._exit(0), 0)
    for tid in os.getpid(), threading.get_native_id():
        print([int(pid) == child for pid in open(f"/proc/self/task/{tid}/children").read().split()])
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)

thread = threading.Thread(target=in_thread)
thread.start()
thread.join()
