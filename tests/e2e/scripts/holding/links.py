# Links many files of `store` into the directory in the first argument, and then some that Linux may refuse.
import errno, os, sys

tree, elsewhere = sys.argv[1:]
def link(source, name):
    try:
        os.link(source, f"{tree}/{name}", follow_symlinks=False)
        print(name, os.path.samestat(os.lstat(source), os.lstat(f"{tree}/{name}")))
    except OSError as error:
        print(name, errno.errorcode[error.errno])

os.mkdir(tree)
refused = {"mount": elsewhere, "foreign": "/bin/sh", "directory": "src/c", "full": "full/0", "symbolic": "src/c/link"}
for source in refused.values(): os.lstat(source)
for number in range(1, 41): link(f"src/a/f{number}", number)
for name, source in refused.items(): link(source, name)
link("src/a/b/f1", 1)

try: os.link("src/a/f1", elsewhere + ".link")
except OSError as error: print(errno.errorcode[error.errno])
