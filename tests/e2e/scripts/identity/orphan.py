import os, time
def see(): print(os.getppid() == int(open("parent").read()), flush=True)
see(); see(); open("seen", "w").close()
while not os.path.exists("gone"): time.sleep(0.01)
see(); open("done", "w").close()
