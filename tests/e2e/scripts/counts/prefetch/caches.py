"""Prints the entries of each package. With an argument, first writes a cache there, as Python does, and replaces a file in some."""

import os
import sys

top = os.getcwd()
for package in sorted(name for name in os.listdir() if name.startswith("package")):
    os.chdir(os.path.join(top, package))
    if sys.argv[1:]:
        os.mkdir("cache")
        for name in ["cache/code", "generated"] if package.endswith("0") else ["cache/code"]:
            # This calls fstat.
            with open("cache/new", "wb") as file:
                file.write(b"code")
            os.replace("cache/new", name)
    print(package, sorted((entry.name, entry.inode(), entry.is_dir()) for entry in os.scandir()))
