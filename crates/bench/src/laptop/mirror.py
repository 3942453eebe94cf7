"""Stands in for the public hosts of archives. MIRROR/HOST/PATH is the file at https://HOST/PATH.

wheels MIRROR             fetches the wheels in ./uv.lock that this Python can use
toolchain MIRROR SYSROOT  fetches a Rust toolchain, or packs the installed one, and makes it rustup's `stable`
serve MIRROR ADDRESS      is an HTTPS proxy at 1 Gbit/s. It prints its URL, and writes ./ca.pem and the sizes of its replies to ./served
"""

import hashlib
import http.server
import io
import platform
import re
import shutil
import ssl
import subprocess
import sys
import tarfile
import threading
import time
import tomllib
import urllib.parse
import urllib.request
from pathlib import Path

BYTES_PER_SECOND = 125e6
BLOCK_BYTES = 1 << 20
MIRROR = Path(sys.argv[2])


def place(url: str) -> Path:
    path = MIRROR / urllib.parse.unquote(url.removeprefix("https://"))
    path.parent.mkdir(parents=True, exist_ok=True)
    return path


def fetch(url: str) -> None:
    if not (path := place(url)).exists():
        draft = path.with_suffix(".part")
        with urllib.request.urlopen(url, timeout=180) as reply, draft.open("wb") as file:
            shutil.copyfileobj(reply, file)
        draft.rename(path)


def wheels() -> None:
    python = f"cp3{sys.version_info.minor}"
    usable = rf"-(py[23.py]+-none|cp3\d+-abi3|{python}-{python})-(any|manylinux.*{platform.machine()})\.whl$"
    for package in tomllib.loads(Path("uv.lock").read_text())["package"]:
        for wheel in package.get("wheels", []):
            if re.search(usable, wheel["url"]):
                fetch(wheel["url"])


def pack(sysroot: Path, component: str, manifest: str, path: Path) -> None:
    top, draft = path.name.removesuffix(".tar.gz"), path.with_suffix(".part")
    records = {"rust-installer-version": "3\n", "components": component + "\n", f"{component}/manifest.in": manifest}
    with tarfile.open(draft, "w:gz", compresslevel=6) as archive:
        for name, text in records.items():
            member = tarfile.TarInfo(f"{top}/{name}")
            member.size = len(text.encode())
            archive.addfile(member, io.BytesIO(text.encode()))
        for _, name in (line.split(":", 1) for line in manifest.splitlines()):
            # rustup accepts no links.
            with (sysroot / name).open("rb") as file:
                archive.inodes.clear()
                archive.addfile(archive.gettarinfo(arcname=f"{top}/{component}/{name}", fileobj=file), file)
    draft.rename(path)


def toolchain(sysroot: str) -> None:
    records = Path(sysroot, "lib/rustlib")
    channel = (records / "multirust-channel-manifest.toml").read_text()
    packages, target = tomllib.loads(channel)["pkg"], f"{platform.machine()}-unknown-linux-gnu"
    for name in "rustc", "cargo", "rust-std":
        build, component = packages[name]["target"][target], f"{name}-{target}"
        try:
            fetch(build["url"])
        except OSError as error:
            print(f"packing the installed {name}: {error}", file=sys.stderr)
            pack(Path(sysroot), component, (records / f"manifest-{component}").read_text(), place(build["url"]))
        channel = channel.replace(build["hash"], hashlib.sha256(place(build["url"]).read_bytes()).hexdigest())

    # rustup then takes the same archives as afield.
    channel = re.sub(r"(?m)^(xz|zst)_.*\n", "", channel)
    url = "https://static.rust-lang.org/dist/channel-rust-stable.toml"
    place(url).write_text(channel)
    place(url + ".sha256").write_text(hashlib.sha256(channel.encode()).hexdigest() + "\n")


class Proxy(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    # All connections share one line.
    line, free_at = threading.Lock(), 0.0

    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        with self.tls.wrap_socket(self.connection.dup(), server_side=True) as tunnel:
            Proxy(tunnel, self.client_address, self.server)
        self.close_connection = True

    def do_GET(self) -> None:
        path = MIRROR / (self.headers["Host"].removesuffix(":443") + urllib.parse.unquote(self.path))
        if not path.is_file() or not path.resolve().is_relative_to(MIRROR.resolve()):
            return self.send_error(404)
        self.send_response(200)
        self.send_header("Content-Length", str(path.stat().st_size))
        self.end_headers()
        with path.open("rb") as file, open("served", "a", buffering=1) as served:
            while block := file.read(BLOCK_BYTES):
                with self.line:
                    # The line makes up for a short wait for a CPU.
                    Proxy.free_at = due = max(Proxy.free_at, time.monotonic() - 0.01) + len(block) / BYTES_PER_SECOND
                time.sleep(max(0, due - time.monotonic()))
                print(len(block), file=served)
                self.wfile.write(block)

    def log_request(self, *_: object) -> None:
        pass


def serve(address: str) -> None:
    request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2"
    names = ",".join(f"DNS:{host.name}" for host in MIRROR.iterdir())
    for options in (
        "-subj /CN=authority -keyout ca.key -out ca.pem",
        "-subj /CN=mirror -keyout key.pem -out mirror.pem -CA ca.pem -CAkey ca.key "
        f"-addext basicConstraints=CA:false -addext subjectAltName={names}",
    ):
        subprocess.run(f"{request} {options}".split(), check=True, capture_output=True)
    Path("ca.pem").chmod(0o644)
    Proxy.tls.load_cert_chain("mirror.pem", "key.pem")

    http.server.ThreadingHTTPServer.request_queue_size = 128
    server = http.server.ThreadingHTTPServer((address, 0), Proxy)
    print(f"http://{address}:{server.server_port}", flush=True)
    server.serve_forever()


{"wheels": wheels, "toolchain": toolchain, "serve": serve}[sys.argv[1]](*sys.argv[3:])
