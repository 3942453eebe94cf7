"""The cluster's only machine, which is emulated because a kubelet changes machine-wide settings.

`fetch` downloads its kernel and container runtime. `boot` runs it until this process is killed, and takes the files `afield`
and `kubelet.conf` from the working directory.
"""

import hashlib
import io
import json
import shutil
import signal
import sys
import tarfile
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent / "machines"))
from emulation import KERNELS, Machine, fetch_kernel, fetch_lists, run

KERNEL = "6.12"
RUNTIME = KERNELS / "containerd"
# Pods with a user namespace need containerd 2.0 and runc 1.2, which bookworm lacks.
PACKAGES = "containerd runc containernetworking-plugins libc6 libseccomp2".split()
PROGRAMS = "bin/containerd bin/containerd-shim-runc-v2 bin/ctr bin/runc lib/cni/ptp lib/cni/host-local lib/cni/loopback".split()
PORTS = ",hostfwd=tcp:127.0.0.1:10250-:10250,guestfwd=tcp:10.0.2.100:6443-cmd:busybox nc 127.0.0.1 6443"


def fetch() -> None:
    fetch_kernel(KERNEL, False)
    if not RUNTIME.exists():
        with tempfile.TemporaryDirectory(dir=KERNELS) as partial:
            run("apt-get", *fetch_lists("sid", Path(partial)), "download", *PACKAGES, cwd=partial)
            for package in Path(partial).glob("*.deb"):
                run("dpkg", "-x", package, "tree", cwd=partial)
            Path(partial, "tree").rename(RUNTIME)


def archive(files: dict[str, bytes | str | None]) -> bytes:
    """Returns a tar archive. A string is the target of a link, and `None` a directory."""
    with tarfile.open(fileobj=(buffer := io.BytesIO()), mode="w") as tar:
        for name, contents in files.items():
            entry = tarfile.TarInfo(name)
            entry.mode = 0o755
            if isinstance(contents, bytes):
                entry.size = len(contents)
                tar.addfile(entry, io.BytesIO(contents))
            else:
                entry.type, entry.linkname = (tarfile.SYMTYPE, contents) if contents else (tarfile.DIRTYPE, "")
                tar.addfile(entry)
    return buffer.getvalue()


def image(name: str, files: dict[str, bytes | str | None], **settings: list[str]) -> bytes:
    """Returns an image as `docker save` writes it. No registry is reachable, so the images are built here."""
    layer = archive(files)
    layers = {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]}
    config = {"architecture": "amd64", "os": "linux", "config": {"Env": ["PATH=/bin"], **settings}, "rootfs": layers}
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    return archive({"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()})


def installed(program: str) -> bytes:
    return Path(shutil.which(program) or sys.exit(f"{program} is not in PATH")).read_bytes()


def boot() -> None:
    # Its clock counts instructions. In real time, the kubelet's periodic work would leave a busy host's pods no CPU.
    machine = Machine("machine", KERNEL, "Nehalem", modules="overlay veth", mebibytes=4096, emulator_arguments="-icount shift=1")
    libraries = (RUNTIME / "usr/lib/x86_64-linux-gnu").glob("*.so*")
    for file in *libraries, *(RUNTIME / "usr" / program for program in PROGRAMS):
        if file.is_file():
            machine.put(f"/{file.relative_to(RUNTIME)}", file.read_bytes())
    machine.put("/lib64/ld-linux-x86-64.so.2", (RUNTIME / "usr/lib/x86_64-linux-gnu/ld-linux-x86-64.so.2").read_bytes())
    machine.put("/usr/bin/kubelet", installed("kubelet"))
    machine.put("/kubelet.conf", Path("kubelet.conf").read_bytes())

    busybox = {"bin": None, "etc": None, "root": None, "tmp": None, "etc/passwd": b"root:x:0:0::/root:/bin/sh\n"}
    busybox |= {f"bin/{name}": "busybox" for name in run("/bin/busybox", "--list").split()}
    busybox["bin/busybox"] = Path("/bin/busybox").read_bytes()
    plugin = {"generic-device-plugin": installed("generic-device-plugin")}
    machine.put("/images/busybox", image("busybox:1.37", busybox, Cmd=["sleep", "inf"]))
    machine.put("/images/plugin", image("docker.io/squat/generic-device-plugin:latest", plugin, Entrypoint=["/generic-device-plugin"]))

    with machine.boot((HERE / "kubelet").read_text(), "starting the kubelet", PORTS):
        signal.pause()


{"fetch": fetch, "boot": boot}[sys.argv[1]]()
