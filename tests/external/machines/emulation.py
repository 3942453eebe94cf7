"""Machines that qemu emulates in software: a kernel of Debian's, busybox and afield. They can reach no other host."""

import lzma
import os
import re
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).resolve().parent
KERNELS = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "afield-kernels"
PACKAGES = ["qemu-system-x86", "busybox-static", "cpio", "gcc", "libc6-dev", "make", "golang-go", "libdrm-dev", "btrfs-progs"]
PACKAGES += ["attr", "checkpolicy", "e2fsprogs", "keyutils"]
# In the order of their dependencies. Some are built into a kernel.
MODULES = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci failover net_failover virtio_net fuse".split()
GPU_MODULES = "drm drm_kms_helper drm_shmem_helper vgem virtio_dma_buf virtio-gpu".split()
BOOT_SECONDS_MAX = 600


def run(*command: str | Path, cwd: str | Path = ".") -> str:
    """Returns the output of a command that must succeed."""
    result = subprocess.run(command, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(f"{' '.join(map(str, command))}: status {result.returncode}: {result.stderr.strip()}")
    return result.stdout


def install_packages(packages: list[str] = PACKAGES) -> None:
    known = run("dpkg-query", "-W", "-f", "${db:Status-Status} ${Package}\n").splitlines()
    if missing := [package for package in packages if f"installed {package}" not in known]:
        if os.geteuid() != 0:
            raise RuntimeError(f"packages are missing: sudo apt-get install {' '.join(missing)}")
        run("apt-get", "update")
        run("env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "install", "-y", "--no-install-recommends", *missing)


def fetch_lists(release: str, directory: Path, *settings: str) -> list[str]:
    """Downloads the package lists of another Debian release from this machine's mirror. Returns the options with which apt uses them."""
    mirror = run("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").split()[0]
    (directory / "sources.list").write_text(f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirror} {release} main\n")
    (directory / "lists/partial").mkdir(parents=True)

    places = {"Etc::SourceList": "sources.list", "Etc::SourceParts": "none", "State::Lists": "lists", "Cache": "."}
    options = [f"-oDir::{name}={directory / place}" for name, place in places.items()] + list(settings)
    run("apt-get", *options, "update")
    return options


def fetch_kernel(series: str, is_generic: bool) -> Path:
    """Returns the directory in which the newest kernel of a series is unpacked. Only generic ones have GPU drivers."""
    unpacked = KERNELS / (f"{series}-generic" if is_generic else series)
    if not unpacked.exists():
        KERNELS.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=KERNELS) as partial:
            options = fetch_lists("bullseye", Path(partial)) if series == "5.10" else []
            names = run("apt-cache", *options, "pkgnames", f"linux-image-{series}.").split()
            names = [name for name in names if re.search(r"\d-amd64$" if is_generic else "-cloud-amd64$", name)]
            if not names:
                raise RuntimeError(f"apt has no Linux {series}: run `apt-get update`, or unpack Debian's package in {unpacked}")

            run("apt-get", *options, "download", max(names, key=lambda name: list(map(int, re.findall(r"\d+", name)))), cwd=partial)
            run("dpkg", "-x", *Path(partial).glob("*.deb"), "tree", cwd=partial)
            Path(partial, "tree").rename(unpacked)
    return unpacked


@dataclass(frozen=True)
class Machine:
    """Its files are in the directory `name`, and its console is `name.console`, both in the working directory."""

    name: str
    kernel: str
    cpu: str
    has_gpus: bool = False
    kernel_arguments: str = ""
    modules: str = ""
    mebibytes: int = 1536
    emulator_arguments: str = ""
    is_generic: bool = False

    def put(self, path: str, contents: bytes) -> None:
        file = Path(self.name + path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(contents)
        file.chmod(0o755)

    @contextmanager
    def boot(self, job: str, until: str, forward: str = "", seconds_max: int = BOOT_SECONDS_MAX, is_shown: bool = False) -> Iterator[None]:
        """Runs a shell script as root, and enters the context once it has printed `until`."""
        kernel = fetch_kernel(self.kernel, self.has_gpus or self.is_generic)
        for index, name in enumerate(MODULES + GPU_MODULES * self.has_gpus + self.modules.split()):
            for module in kernel.rglob(f"{name}.ko*"):
                contents = module.read_bytes()
                self.put(f"/modules/{index:02}.ko", lzma.decompress(contents) if module.suffix == ".xz" else contents)
        for path, source in ("/init", HERE / "init"), ("/bin/afield", Path("afield")), ("/bin/busybox", Path("/bin/busybox")):
            self.put(path, source.read_bytes())
        self.put("/job", job.encode())
        run("sh", "-c", f"find . | cpio --quiet -o -H newc -R 0:0 > ../{self.name}.cpio", cwd=self.name)
        shutil.rmtree(self.name)
        command = [
            *f"qemu-system-x86_64 -accel tcg -nodefaults -display none -no-reboot -m {self.mebibytes} -serial stdio".split(),
            *["-cpu", f"{self.cpu},check=off", "-kernel", str(next(kernel.glob("boot/vmlinuz-*"))), "-initrd", f"{self.name}.cpio"],
            *["-append", f"console=ttyS0 quiet panic=-1 no_timer_check mitigations=off {self.kernel_arguments}"],
            *["-netdev", f"user,id=net,restrict=on{forward}", "-device", "virtio-net-pci,netdev=net,romfile="],
            *["-device", "virtio-gpu-pci"] * self.has_gpus,
            *self.emulator_arguments.split(),
        ]
        console = Path(f"{self.name}.console")
        with console.open("w") as output, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output) as qemu:
            try:
                deadline, text = time.monotonic() + seconds_max, ""
                while True:
                    is_over = qemu.poll() is not None or time.monotonic() > deadline
                    seen, text = len(text), console.read_text(errors="replace")
                    if is_shown:
                        print(text[seen:], end="", flush=True)
                    if until in text:
                        break
                    if is_over:
                        raise RuntimeError(f"{self.name} did not print {until!r}:\n{text}")
                    time.sleep(0.2)
                yield
            finally:
                qemu.kill()

    @contextmanager
    def as_node(self, prefix: str = "", route: str = "") -> Iterator[None]:
        """Runs a node daemon as an ordinary user, which home trusts under this machine's name."""
        there = ["env", f"XDG_CONFIG_HOME={Path(self.name).resolve()}/home/node/.config", "afield"]
        with socket.create_server(("127.0.0.1", 0)) as probe:
            address = f"127.0.0.1:{probe.getsockname()[1]}"
        run("afield", "trust", "add", self.name, address, run(*there, "key", "--fingerprint").strip())
        run(*there, "trust", "admit", run("afield", "key", "--fingerprint").strip(), "home", "--options", "devices=gpus")
        with self.boot(prefix + "su node -c 'afield node --listen 0.0.0.0:7070'", "listening on", f",hostfwd=tcp:{address}-:7070{route}"):
            yield

    def put_script(self, script: Path, *programs: str) -> None:
        """Adds a bash script as /script. It may use these programs of this machine."""
        for program in "/usr/bin/bash", *programs:
            self.put(f"/usr/bin/{Path(program).name}", Path(program).read_bytes())
            for library in re.findall(r"/\S+", run("ldd", program)):
                self.put(library, Path(library).read_bytes())
        self.put("/script", script.read_bytes())

    def run_script(self, script: Path, *programs: str) -> None:
        """Runs such a script, which must succeed."""
        self.put_script(script, *programs)
        with self.boot("/script && echo PASSED", "PASSED"):
            pass
