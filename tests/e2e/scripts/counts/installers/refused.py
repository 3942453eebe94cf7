# Tries to cache bytecode in a read-only directory as Python does, and again once that is allowed.
import os
import subprocess


def make():
    try:
        assert not os.path.isdir("store/0/__pycache__")
        os.mkdir("store/0/__pycache__")
    except PermissionError:
        return False
    return True


for allow in "chmod u+w store/0", "touch ready; until [ -e allowed ]; do sleep 0.01; done":
    os.chmod("store/0", 0o555)
    assert not any(make() for _ in range(100))
    subprocess.run(allow, shell=True, check=True)
    assert make()
    os.rmdir("store/0/__pycache__")
