# Does to the directory `tree` what package managers do. The arguments name a function and give its numbers.
import errno, os, sys

def store(packages, files):
    for package in range(packages):
        os.makedirs(f"store/{package}")
        for number in range(files):
            with open(f"store/{package}/{number}", "w") as file: print(package, number, file=file)

def link():
    for package in os.listdir("store"):
        for directory in "tree", f"tree/{package}":
            try: os.mkdir(directory)
            except FileExistsError: pass
        for name in os.listdir(f"store/{package}"): os.link(f"store/{package}/{name}", f"tree/{package}/{name}")

# pnpm knows the names from an index.
def link_by_name(packages, files):
    os.mkdir("tree")
    for number in range(files):
        for package in range(packages): os.link(f"store/{package * 37 % packages}/{number}", f"tree/{package}.{number}")

def keep_open(count):
    os.mkdir("tree")
    for number in range(count): os.write(os.open(f"tree/{number}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b"x")

# Node.js tries `rmdir` before it lists a directory.
def remove(path="tree"):
    if not os.path.isdir(path): return os.unlink(path)
    try: return os.rmdir(path)
    except OSError as error: assert error.errno == errno.ENOTEMPTY
    for name in os.listdir(path): remove(f"{path}/{name}")
    os.rmdir(path)

{"store": store, "link": link, "index": link_by_name, "open": keep_open, "remove": remove}[sys.argv[1]](*map(int, sys.argv[2:]))
