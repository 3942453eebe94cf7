import ctypes, os
SET_MEMPOLICY, MPOL_DEFAULT, MPOL_LOCAL = {"x86_64": 238, "aarch64": 237}[os.uname().machine], 0, 4
for mode in MPOL_LOCAL, MPOL_DEFAULT:
    ctypes.CDLL(None).syscall(SET_MEMPOLICY, mode, None, 0)
    open("ready", "w").close(); open("moved").read()
    print(open("/proc/self/numa_maps").read().split()[1])
