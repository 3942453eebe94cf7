"""Makes and caches what an emulated Arm machine boots from. Nothing is emulated here, so packages are only unpacked."""

import hashlib
import lzma
import re
import shutil
import tempfile
from collections.abc import Callable
from functools import cache
from pathlib import Path

from emulation import KERNELS, fetch_lists, run

CACHE = KERNELS / "arm"
KERNEL_PACKAGES = {"4k": "linux-image-cloud-arm64", "16k": "linux-image-arm64-16k"}
MODULES = "virtio_pci virtio_blk virtio_net crc32c_generic ext4 fuse veth unix_diag tcp_diag udp_diag".split()
PACKAGES = """base-files bash bsdutils coreutils dash debianutils diffutils findutils grep gzip hostname libc-bin mawk mount ncurses-base
    perl-base sed tar util-linux acl attr busybox-static gcc inotify-tools iproute2 libc6-dev make procps python3 sqlite3 strace uidmap xz-utils""".split()
PYTHON = "python3.13"

# What the packages' scripts would have made.
LINKS = {"cc": "gcc", "awk": "mawk", "which": "which.debianutils"}
SETTINGS = {
    "passwd": "root:x:0:0::/root:/bin/bash\nme:x:1000:1000::/home/me:/bin/bash\nnobody:x:65534:65534::/:/bin/false\n",
    "group": "root:x:0:\ntty:x:5:\nme:x:1000:\nnogroup:x:65534:\n",
    "hosts": "127.0.0.1 localhost\n",
    "subuid": "",
    "subgid": "",
}

# The second disk is an archive of the files for one boot.
FIRST_INIT = """#!/busybox sh
for module in /*.ko; do /busybox insmod $module; done
/busybox mkdir -p /dev /disk
/busybox mount -t devtmpfs dev /dev
/busybox mount -t ext4 -o noinit_itable /dev/vda /disk
/busybox mount --move /dev /disk/dev
/busybox chroot /disk /bin/tar -x -b 2048 -f /dev/vdb
exec /busybox switch_root /disk /init
"""


def cached(name: str, inputs: object, make: Callable[[Path], object]) -> Path:
    """Returns a path that `make` has created for these inputs. It may leave other files beside that path."""
    path = CACHE / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}"
    if not path.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as partial:
            make(Path(partial, "result"))
            Path(partial, "result").rename(path)
    return path


@cache
def apt_options(architecture: str) -> list[str]:
    """Fetches Debian 13's package lists into the working directory."""
    directory = Path(f"apt-{architecture}").resolve()
    directory.mkdir()
    settings = [f"-oAPT::Architecture={architecture}", f"-oAPT::Architectures={architecture}", "-oDir::State::status=/dev/null"]
    return fetch_lists("trixie", directory, *settings, "-oAcquire::Languages=none")


def unpack(tree: Path, architecture: str, *request: str) -> None:
    """Unpacks the packages that an apt-get command downloads."""
    tree.mkdir()
    with tempfile.TemporaryDirectory(dir=tree.parent) as downloads:
        options = [*apt_options(architecture), f"-oDir::Cache::Archives={downloads}"]
        run("apt-get", *options, *request, cwd=downloads)
        for package in Path(downloads).glob("*.deb"):
            extract = "tar -xp --no-same-owner --keep-directory-symlink --exclude=./usr/share/{doc,locale,man}"
            run("bash", "-o", "pipefail", "-c", f'dpkg-deb --fsys-tarfile "$0" | {extract}', package, cwd=tree)


def compile_python(tree: Path) -> None:
    """Byte-compiles the standard library with the same version's interpreter for x86-64."""
    native = tree.with_name("native")
    unpack(native, "amd64", "download", f"{PYTHON}-minimal", "libc6", "libexpat1", "zlib1g")

    libraries = native / "usr/lib/x86_64-linux-gnu"
    python = [libraries / "ld-linux-x86-64.so.2", "--library-path", libraries, native / "usr/bin" / PYTHON]
    run("env", "-i", f"PYTHONHOME={tree}/usr", *python, "-BSm", "compileall", "-q", "-s", tree, "-p", "/", tree / "usr/lib" / PYTHON)


def disk() -> Path:
    """Returns an image of the root file system."""

    def make(image: Path) -> None:
        tree = image.with_name("tree")
        unpack(tree, "arm64", "install", "--yes", "--download-only", "--no-install-recommends", *PACKAGES)
        compile_python(tree)
        for name, target in LINKS.items():
            (tree / "usr/bin" / name).symlink_to(target)
        for name, text in SETTINGS.items():
            (tree / "etc" / name).write_text(text)

        # In the namespace, the files belong to root.
        run("unshare", "--map-root-user", "/sbin/mkfs.ext4", "-q", "-O", "^has_journal,^metadata_csum", "-d", tree, image, "8G")

    return cached("disk", (PACKAGES, LINKS, SETTINGS), make)


def kernel(pages: str) -> Path:
    """Returns a directory with the files `kernel` and `initrd`."""

    def make(result: Path) -> None:
        tree, initrd = result.with_name("tree"), result.with_name("initrd")
        package = re.findall(r"Depends: (linux-image\S+)", run("apt-cache", *apt_options("arm64"), "depends", KERNEL_PACKAGES[pages]))
        unpack(tree, "arm64", "download", *package, "busybox-static")
        initrd.mkdir()
        remaining = {file.name.removesuffix(".ko.xz"): file for file in tree.rglob("*.ko.xz")}

        def add(names: list[str]) -> None:
            """Numbers each module after its dependencies. One that has no file is built in."""
            for file in filter(None, (remaining.pop(name, None) for name in names)):
                contents = lzma.decompress(file.read_bytes())
                add(re.findall(rb"depends=([\w,-]*)\0", contents)[0].decode().split(","))
                (initrd / f"{len(list(initrd.iterdir())):02}.ko").write_bytes(contents)

        add(MODULES)
        shutil.copy(tree / "usr/bin/busybox", initrd)
        (initrd / "init").write_text(FIRST_INIT)
        (initrd / "init").chmod(0o755)

        result.mkdir()
        next(tree.glob("boot/vmlinuz-*")).rename(result / "kernel")
        run("sh", "-c", 'find . | cpio --quiet -o -H newc -R 0:0 > "$0"', result / "initrd", cwd=initrd)

    return cached(f"linux-{pages}", (MODULES, FIRST_INIT), make)
