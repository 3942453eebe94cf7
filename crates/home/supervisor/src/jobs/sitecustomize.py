"""Sizes Python's process pools by the CPUs of all machines.

`afield run --spread` puts this file on the PYTHONPATH of each interpreter that it executes, and the file takes itself off
again. Python 2 imports it too, so its types are in comments.
"""

import os
import sys

# The job's supervisor answers sched_getaffinity for this pid.
CLUSTER = 0x7FFFAF1D
# For this pid, the call fails with EAGAIN while a pool's worker is to wait for a node.
GATE = 0x7FFFAF1E
# For this pid plus that of a process on a node, the mask is the process's resident size.
MEMORY = 0x7F800000
# Modules that size process pools.
POOLS = ("multiprocessing.pool", "multiprocess.pool", "pathos.multiprocessing", "concurrent.futures.process", "joblib", "loky")
# Modules and functions that ask on behalf of their caller.
RELAYS = ("multiprocessing.context", "multiprocess.context", "joblib", "loky")
RELAY_FUNCTIONS = ("cpu_count", "_cpu_count")


def cluster_cpus():  # type: () -> set[int]
    while True:
        try:
            return real_affinity(CLUSTER)
        except InterruptedError:
            continue
        except OSError:
            return set()


def sizes_processes(frame):  # type: (types.FrameType | None) -> bool
    """Tells whether the caller is a process pool or the user's own code. Other libraries mostly size threads."""
    while frame:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.startswith(RELAYS) and code.co_name.startswith(RELAY_FUNCTIONS):
            frame = frame.f_back
        elif module.startswith(POOLS):
            # In this function joblib derives its workers' OMP_NUM_THREADS.
            sizes_openmp = code.co_name == "_prepare_worker_env"
            return not sizes_openmp and "Thread" not in type(frame.f_locals.get("self")).__name__
        else:
            path = code.co_filename
            return "-packages/" not in path and not path.startswith(("<frozen", os.path.dirname(os.__file__) + "/"))
    return False


def replace(name, function):  # type: (str, types.FunctionType) -> None
    # Like a built-in function, the replacement is pickled by name and does not become a method in a class.
    real = getattr(os, name)
    members = {"__call__": staticmethod(function), "__reduce__": lambda self: name}
    setattr(os, name, type(name, (), members)())
    vars(getattr(os, name)).update(__module__="os", __name__=name, __qualname__=name, __doc__=real.__doc__, __wrapped__=real)


def replace_count(name):  # type: (str) -> None
    real = getattr(os, name)
    replace(name, lambda: sizes_processes(sys._getframe().f_back) and len(cluster_cpus()) or real())


def affinity(pid):  # type: (int) -> set[int]
    """A caller may also bind itself to these CPUs. That has no effect for those that its machine lacks."""
    real = real_affinity(pid)
    return pid in (0, os.getpid()) and sizes_processes(sys._getframe().f_back) and cluster_cpus() or real


def variable_for_xdist(key, default=None):  # type: (str, object) -> object
    """Answers xdist's own setting, without which it asks psutil for physical cores. Children do not inherit it."""
    if key == "PYTEST_XDIST_AUTO_NUM_WORKERS" and str(sys._getframe(1).f_globals.get("__name__")).startswith("xdist"):
        default = str(len(cluster_cpus()) or "") or default
    return type(os.environ).get(os.environ, key, default)


def unmap_empty_arenas(heap):  # type: (types.ModuleType) -> None
    """A pool that inherits an arena, even an empty one, shares memory."""
    heap.Heap._DISCARD_FREE_SPACE_LARGER_THAN = 0


def await_turn():  # type: () -> None
    import time

    pause = 0.01
    while True:
        try:
            real_affinity(GATE)
        except (BlockingIOError, InterruptedError):
            time.sleep(pause)
            pause = min(pause * 1.2, 0.5)
        except OSError:
            return


def hold_workers(util):  # type: (types.ModuleType) -> None
    """With every start method, a process calls _close_stdin after opening its semaphores and before its target."""
    real = getattr(util, "_close_stdin", None)

    def close_stdin():  # type: () -> None
        real()
        target = getattr(sys._getframe(1).f_locals.get("self"), "_target", None)
        if str(getattr(target, "__module__", "")).startswith(POOLS):
            await_turn()

    if real:
        util._close_stdin = close_stdin


def show_guests_memory(platform):  # type: (types.ModuleType) -> None
    """For a process on a node, /proc at home shows its deputy."""

    def correct(real):  # type: (types.FunctionType) -> types.FunctionType
        def memory(self):  # type: (object) -> object
            try:
                shown = real(self)
            except getattr(platform, "NoSuchProcess", ()):
                # A move replaces the process's address space, which fails a read of its old one.
                shown = real(self)
            try:
                size = self.pid != os.getpid() and sum(1 << bit for bit in real_affinity(MEMORY + self.pid))
            except OSError:
                size = 0
            if not size or not hasattr(shown, "_replace"):
                return shown
            sizes = dict.fromkeys({"rss", "uss", "pss"}.intersection(shown._fields), size)
            return shown._replace(vms=max(shown.vms, size), **sizes)

        return memory

    process = getattr(platform, "Process", None)
    for name in ("memory_info", "memory_full_info"):
        if hasattr(process, name):
            setattr(process, name, correct(getattr(process, name)))


def spec_with_patch(name, path, patch):  # type: (str, object, types.FunctionType) -> object
    from importlib.machinery import PathFinder, SourceFileLoader

    class Loader(SourceFileLoader):
        def exec_module(self, module):  # type: (types.ModuleType) -> None
            SourceFileLoader.exec_module(self, module)
            patch(module)

    spec = PathFinder.find_spec(name, path)
    if spec and type(spec.loader) is SourceFileLoader:
        spec.loader = Loader(name, spec.origin)
        return spec
    return None


class ImportObserver:
    @staticmethod
    def find_spec(name, path=None, target=None):  # type: (str, object, object) -> object
        package, _, module = name.partition(".")
        patch = {"heap": unmap_empty_arenas, "util": hold_workers}.get(module)
        if patch and package in ("multiprocessing", "multiprocess"):
            return spec_with_patch(name, path, patch)
        if name == "psutil._pslinux":
            return spec_with_patch(name, path, show_guests_memory)
        if name == "_pytest":
            os.environ.get = variable_for_xdist
        return None


def restore_environment():  # type: () -> None
    saved = os.environ.pop("AFIELD_PYTHONPATH", None)
    if saved is not None:
        os.environ["PYTHONPATH"] = saved
    elif os.path.normpath(os.environ.get("PYTHONPATH", "")) == os.path.dirname(__file__):
        del os.environ["PYTHONPATH"]


def import_hidden_module():  # type: () -> None
    """Restores sys.path, and imports the sitecustomize that this one hides."""
    sys.path[:] = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
    own = sys.modules.pop(__name__)
    try:
        __import__(__name__)
    except ImportError as error:
        if getattr(error, "name", __name__) != __name__:
            raise
    finally:
        sys.modules.setdefault(__name__, own)


restore_environment()
if hasattr(os, "sched_getaffinity") and not os.environ.get("PYTHON_CPU_COUNT") and "cpu_count" not in sys._xoptions:
    real_affinity = os.sched_getaffinity
    replace("sched_getaffinity", affinity)
    replace_count("cpu_count")
    if hasattr(os, "process_cpu_count"):
        replace_count("process_cpu_count")
    sys.meta_path.insert(0, ImportObserver)

import_hidden_module()
