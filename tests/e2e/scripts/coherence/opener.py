import os
open("up", "w")
while True:
    for name in "a", "b", "c", "d", "compare": os.close(os.open(name, os.O_RDONLY))
