"""Installed as `sitecustomize`, moves each `multiprocessing` child of a spread job to the node before it runs."""

import os
from multiprocessing.process import BaseProcess
from typing import Any

bootstrap = getattr(BaseProcess, "_bootstrap")


def move_and_bootstrap(*arguments: Any, **options: Any) -> Any:
    # A child that shares writable memory would take its parent along.
    with open("/proc/self/maps") as maps:
        is_free = all(" rw-s " not in line or "/dev/shm/sem." in line for line in maps)

    if is_free:
        os.system(f'exec "$AFIELD" move {os.getpid()} node < /dev/null >> "$MOVES" 2>&1')
    return bootstrap(*arguments, **options)


if "AFIELD" in os.environ:
    setattr(BaseProcess, "_bootstrap", move_and_bootstrap)
