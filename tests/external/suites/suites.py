"""Describes how to build, list and run the tests of each suite. The programs under test are Debian's installed ones."""

import os
import re
import shutil
import subprocess
from abc import ABC, abstractmethod
from pathlib import Path

SKIPPED = 77


def output(*command: str | Path) -> str:
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout


class Suite(ABC):
    name: str
    package: str
    # A shell command that builds the suite's helper programs in the source directory.
    build: str
    # The programs that `--spread` must send to the node. They are so short that it would keep them at home.
    programs: str
    modes = ["stay", "spread"]

    def __init__(self, cache: Path) -> None:
        self.source = cache / self.package

    @abstractmethod
    def tests(self) -> list[str]:
        """Returns the names of the selected tests."""

    @abstractmethod
    def prepare(self, test: str, directory: Path) -> list[str]:
        """Fills the test's working directory and returns its command."""

    def environment(self) -> dict[str, str]:
        return {}

    def is_skipped(self, status: int, log: str) -> bool:
        return status == SKIPPED


class Coreutils(Suite):
    name = package = "coreutils"
    # The tests read only these settings, so `configure` need not run.
    build = (
        "printf '#define %s 1\\n' HAVE_INOTIFY HAVE_LUTIMES HAVE_OPENAT HAVE_PTHREAD_T HAVE_UTIMENSAT USE_ACL USE_XATTR"
        " > config.h && echo '#define LINK_FOLLOWS_SYMLINKS 0' >> config.h"
    )
    programs = "cat cp dd du ginstall head ln ls mkfifo mv nohup readlink rm shred sort split stat stty tac tail tee touch truncate tty"

    SELECTED = re.compile(
        r"(chmod|cp|dd|du|install|ln|ls|mkdir|mv|readlink|rm|rmdir|split|tail|tail-2|touch)/"
        # Later releases have moved most of these from `misc` to a directory for each program.
        r"|\w+/(cat|close-stdout|env-signal|head-|mknod|nice|nohup|pwd|readlink|realpath|shred|sort-(compress$|cont|merge)"
        r"|stat-|stty|tac-2|tee|timeout|truncate|tty|wc-|xattr)"
    )
    # These try to change files that the test has not created.
    FOREIGN = {"rm/r-root", "touch/not-owner"}
    # What a test calls if it needs root, minutes, or a program from the build tree.
    UNAVAILABLE = re.compile(r"require_root_|expensive_|getlimits|require_(selinux|smack|valgrind)_|abs_top_builddir")

    def tests(self) -> list[str]:
        scripts = {f"{path.parent.name}/{path.stem}": path for path in self.source.glob("tests/*/*.sh")}
        return sorted(
            name
            for name, path in scripts.items()
            if self.SELECTED.match(name) and name not in self.FOREIGN and not self.UNAVAILABLE.search(path.read_text("latin-1"))
        )

    def prepare(self, test: str, directory: Path) -> list[str]:
        (directory / "src").mkdir()
        (directory / "src/ginstall").symlink_to("/usr/bin/install")
        return ["sh", "-c", 'exec sh "$0" 9>&2', f"{self.source}/tests/{test}.sh"]

    def environment(self) -> dict[str, str]:
        return dict.fromkeys(["srcdir", "top_srcdir", "abs_srcdir", "abs_top_srcdir"], str(self.source)) | {
            "built_programs": " ".join(["ginstall", "dir", "vdir", *(path.stem for path in self.source.glob("src/*.c"))]),
            "CONFIG_HEADER": f"{self.source}/config.h",
            "AWK": "awk",
            "CC": "cc",
            "EGREP": "grep -E",
            "PERL": "perl",
            "LOCALE_FR": "none",
            "LOCALE_FR_UTF8": "none",
            "VERBOSE": "yes",
            "fail": "0",
            "host_os": "linux-gnu",
        }


class Tar(Suite):
    name = package = "tar"
    build = (
        "FORCE_UNSAFE_CONFIGURE=1 ./configure --disable-nls --disable-dependency-tracking CFLAGS=-O0"
        " && make -C gnu $KEEP && make -C tests $KEEP genfile checkseekhole ckmtime"
    ).replace("$KEEP", "ACLOCAL=: AUTOCONF=: AUTOHEADER=: AUTOMAKE=:")
    programs = "tar"

    SELECTED = re.compile(
        r"pipe|gzip|append0[12]|delete0[12]|extrac|backup|difflink|incr0[1-4]|listed0[134]|(file|dir)rem|rename0[12]|chtype"
        r"|ignfail|link0|time0|multiv0[12]|sparse0[12]|sptr|update01|verify|truncate|grow|sigpipe|comperr|remfiles0[1-3]|xattr|acls"
    )

    def numbers(self) -> dict[str, str]:
        script = (self.source / "tests/testsuite").read_text("latin-1")
        return {name: number for number, name in re.findall(r"^(\d+);([\w-]+)\.at:", script, re.MULTILINE)}

    def tests(self) -> list[str]:
        return [name for name in self.numbers() if self.SELECTED.match(name)]

    def prepare(self, test: str, directory: Path) -> list[str]:
        for name in ["atconfig", "atlocal"]:
            shutil.copy(self.source / "tests" / name, directory)
        return ["bash", f"{self.source}/tests/testsuite", "--verbose", self.numbers()[test]]

    def environment(self) -> dict[str, str]:
        return {"CONFIG_SHELL": "/bin/bash"}

    def is_skipped(self, status: int, log: str) -> bool:
        return "1 test was skipped" in log


class Make(Suite):
    name = programs = "make"
    package = "make-dfsg"
    build = "sed 's/@AR@/ar/; s/@CC@/cc/; s/@USE_SYSTEM_GLOB@/yes/; s/@[A-Z_]*@//' tests/config-flags.pm.in > tests/config-flags.pm"

    SELECTED = re.compile(
        r"features/(archives|errors|exec|include|jobserver|output-sync|parallelism|recursion|reinvoke|vpath)"
        r"|functions/(file|realpath|shell|wildcard)|misc/(close_stdout|general)|options/(dash-[BCWknqt]|symlinks)|targets/"
    )

    def tests(self) -> list[str]:
        names = (f"{path.parent.name}/{path.name}" for path in self.source.glob("tests/scripts/*/*"))
        return sorted(filter(self.SELECTED.match, names))

    def prepare(self, test: str, directory: Path) -> list[str]:
        for name in os.listdir(self.source / "tests"):
            (directory / name).symlink_to(self.source / "tests" / name)
        return ["perl", "-I.", "run_make_tests.pl", "-srcdir", str(self.source), "-make", "/usr/bin/make", test]

    def is_skipped(self, status: int, log: str) -> bool:
        return " N/A" in log


class Libuv(Suite):
    name = "libuv"
    package = "libuv1"
    build = "cmake -B build -DCMAKE_C_FLAGS=-O0 && cmake --build build --target uv_run_tests_a"
    programs = "uv_run_tests_a"

    SELECTED = re.compile(
        r"(fs|pipe|tty|stdio|ipc|spawn|fork|poll|signal|we_get|shutdown|process|tcp|udp|getsockname|close|closed)(_|$)"
        r"|kill|emfile|eintr|cwd|get_currentexe|handle_fileno|(not_)?(read|writ)able"
    )
    # These use addresses other than loopback.
    REMOTE = re.compile(r"tcp_(connect_timeout|close_while_connecting)|udp_(connect|multicast|send_hang_loop)|tcp_.*addrnotavail")

    def tests(self) -> list[str]:
        listing = output("env", "UV_RUN_AS_ROOT=1", self.source / "build" / self.programs, "--list")
        names = (line.split()[0] for line in listing.splitlines())
        return [name for name in names if self.SELECTED.match(name) and not self.REMOTE.match(name)]

    def prepare(self, test: str, directory: Path) -> list[str]:
        shutil.copytree(self.source / "test/fixtures", directory / "test/fixtures")
        return [f"{self.source}/build/{self.programs}", test]

    def environment(self) -> dict[str, str]:
        return {"UV_TEST_TIMEOUT_MULTIPLIER": "10"}

    def is_skipped(self, status: int, log: str) -> bool:
        return "# SKIP" in log


class Cpython(Suite):
    """The tests of `multiprocessing` and `concurrent.futures`, with the parent at home and the workers on the node."""

    name = package = "cpython"
    build = "/usr/bin/python3 -c 'import test._test_multiprocessing'  # from libpython3.11-testsuite"
    programs = "none"
    modes = ["spread"]

    MODULES = ["multiprocessing_fork", "multiprocessing_spawn", "multiprocessing_forkserver", "concurrent_futures"]

    def __init__(self, cache: Path) -> None:
        super().__init__(cache)
        # There is no source to fetch.
        self.source.mkdir(parents=True, exist_ok=True)

    def tests(self) -> list[str]:
        cases = output("/usr/bin/python3", "-m", "test", "--list-cases", *(f"test_{name}" for name in self.MODULES))
        return sorted(set(map("/".join, re.findall(r"test\.test_(\w+)\.((?:WithProcesses|ProcessPool)\w+)", cases))))

    def prepare(self, test: str, directory: Path) -> list[str]:
        shutil.copy(Path(__file__).with_name("move_workers.py"), directory / "sitecustomize.py")
        variables = [f"PYTHONPATH={directory}", f"MOVES={directory}/moves"]
        return ["env", *variables, "python3", "-m", "unittest", "-v", f"test.test_{test.replace('/', '.')}"]


SUITES = [Coreutils, Tar, Make, Libuv, Cpython]

# Suites and tests that run only if a filter selects them, so that the default run takes less than 30 minutes.
SLOW = set(
    """
    coreutils/chmod/usage coreutils/cp/cp-mv-backup coreutils/dd/no-allocate coreutils/dd/stats coreutils/du/long-sloop
    coreutils/du/threshold coreutils/ls/abmon-align coreutils/*/sort-compress coreutils/*/wc-parallel
    coreutils/mv/part-symlink coreutils/split/l-chunk coreutils/split/line-bytes coreutils/split/suffix-auto-length
    coreutils/*/inotify-hash-abuse2 cpython tar/chtype tar/extrac20 tar/grow tar/incr02 tar/listed01 tar/sptrcreat
    tar/sptrdiff00 tar/sptrdiff01 tar/update01
    """.split()
)
