"""Answers each line with a digest of the state of four threads, which keep waking up in between."""

import queue
import random
import sys
import threading
import time
import zlib


def work(seed: int, requests: queue.Queue[str], answers: queue.Queue[int]) -> None:
    generator, numbers, before = random.Random(seed), [], 0.0
    while True:
        try:
            requests.get(timeout=0.1)
            numbers += [generator.random() / 3 for _ in range(500)]
            answers.put(zlib.crc32(repr(sorted(numbers)).encode()))
        except queue.Empty:
            now = time.monotonic()
            if now < before:
                print(f"the clock went back by {before - now} s")
            before = now


workers = [(queue.Queue[str](), queue.Queue[int]()) for _ in range(4)]
for number, queues in enumerate(workers):
    threading.Thread(target=work, args=(number, *queues), daemon=True).start()
print("ready", flush=True)
for line in sys.stdin:
    for inbox, _ in workers:
        inbox.put(line)
    print([outbox.get() for _, outbox in workers], flush=True)
sys.exit(7)
