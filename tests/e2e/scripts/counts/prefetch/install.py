"""Installs two packages in an environment for each argument, and writes `use.py`, which imports them and checks their sum."""

import compileall
import sys
from pathlib import Path

VERSION = f"python3.{sys.version_info.minor}"

USE = f"""
import sys
sys.path.append(sys.argv[1] + "/lib/{VERSION}/site-packages")
import big
assert big.value == int(sys.argv[2]), big.value
"""

# The pause comes after home has described the modules, and before any is read.
TOP = """
import os, sys, time
if "pause" in sys.argv:
    open("paused", "w").close()
    while os.path.exists("paused"):
        time.sleep(0.01)
if sys.platform == "win32":
    from . import foreign
def later():
    from . import unused
import other
"""


def write(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def total(names):
    return f"from . import ({', '.join(names)})\nvalue = {' + '.join(name + '.value' for name in names)}\n"


for form in sys.argv[1:]:
    site = Path(form, "lib", VERSION, "site-packages")
    # No scan follows this order.
    packages, modules = ([f"{letter}{n * 7 % count}" for n in range(count)] for letter, count in [("p", 30), ("m", 10)])
    write(site / "big/__init__.py", TOP + total(packages))
    for name in ["big/foreign", "big/unused", "other"]:
        write(site / f"{name}.py", f"text = '{form} {Path(name).name}'\n")
    for package in packages:
        write(site / "big" / package / "__init__.py", total(modules))
        write(site / "big" / package / "unused.py", f"text = '{form} unused'\n")
        for module in modules:
            write(site / "big" / package / f"{module}.py", f"text = '{form} {package} {module}'\nvalue = 1\n")
    if form == "bytecode":
        compileall.compile_dir(site, quiet=1, invalidation_mode=compileall.py_compile.PycInvalidationMode.TIMESTAMP)
Path("use.py").write_text(USE)
