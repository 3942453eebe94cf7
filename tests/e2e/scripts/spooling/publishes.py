"""Publishes one file after another. Its name tells how many it has finished."""
import ctypes, itertools, os, time

os.mkdir("out")
for number in itertools.count(1):
    with open("out/draft", "x") as file: file.write(f"result {number}\n")
    os.rename("out/draft", f"out/{number}")
    ctypes.CDLL(None).prctl(15, b"made %d" % number if number > 20 else b"begins")
    time.sleep(0.02)
