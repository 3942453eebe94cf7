"""Prints a digest of each step of a computation that keeps allocating and freeing arrays."""

import hashlib

import numpy

random = numpy.random.default_rng(1)
history = [random.random((200, 200))]
for step in range(200):
    matrix = numpy.sin(history[-1] @ history[0] + random.random((200, 200)))
    history = history[-(step % 30 + 1) :] + [matrix]
    print(step, hashlib.md5(matrix).hexdigest(), flush=True)
open("gate").read()
print(hashlib.md5(sum(history)).hexdigest())
