"""make.py FILES COUNT...: makes `tree`, with COUNT subdirectories at each level, and FILES files in each leaf."""
import itertools, os, sys

files, *counts = map(int, sys.argv[1:])
for numbers in itertools.product(*map(range, counts)):
    leaf = os.path.join("tree", *(f"d{number}" for number in numbers))
    os.makedirs(leaf)
    for number in range(files):
        with open(f"{leaf}/f{number}", "w") as file:
            file.truncate(1)
        # Otherwise git would read the file, as it does those that are no older than its index.
        os.utime(f"{leaf}/f{number}", (1e9, 1e9))
