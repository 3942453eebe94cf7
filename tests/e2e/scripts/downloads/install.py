"""Publishes an archive with incompressible data in `public`, installs it, and prints the data's path.

Arguments: the installer, a name, the data's size in MiB, and the start of a locked wheel's address.
"""

import base64
import hashlib
import json
import os
import pathlib
import subprocess
import sys
import tarfile
import zipfile

installer, name, size, origin = sys.argv[1:]
data = os.urandom(int(size) << 20)


def write(path: str, contents: str | bytes) -> str:
    file = pathlib.Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(contents.encode() if isinstance(contents, str) else contents)
    return path


def record(member: str, contents: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(contents).digest()).rstrip(b"=")
    return f"{member},sha256={digest.decode()},{len(contents)}\n"


def wheel() -> str:
    file, info = f"{name}-1.0-py3-none-any.whl", f"{name}-1.0.dist-info"
    members = {
        f"{name}/data": data,
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0\n".encode(),
        f"{info}/WHEEL": b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
    }
    members[f"{info}/RECORD"] = "".join(record(*member) for member in members.items()).encode()
    published = "public/files.pythonhosted.org"
    with zipfile.ZipFile(write(f"{published}/{file}", ""), "w", zipfile.ZIP_DEFLATED) as archive:
        for member, contents in members.items():
            archive.writestr(member, contents)
    listing = {"files": [{"filename": file, "url": f"https://files.pythonhosted.org/{file}"}]}
    write(f"public/pypi.org/simple/{name}/index", json.dumps(listing))

    site = f"{name}/.venv/lib/python3/site-packages"
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-index", "--no-cache-dir"]
    subprocess.run([*pip, "--find-links", published, "--target", site, name], check=True)
    if installer == "locked":
        write(f"{name}/pylock.toml", f'[[packages]]\nname = "{name}"\nwheels = [{{ url = "{origin}/{file}" }}]\n')
    return f"{site}/{name}/data"


def toolchain() -> str:
    root = f"rustup/toolchains/{name}"
    library = write(f"{root}/lib/library.so", data)
    with tarfile.open(write(f"public/static.rust-lang.org/{name}.tar.gz", ""), "w:gz", compresslevel=1) as archive:
        archive.add(library, "rustc-1.0/rustc/lib/library.so")
    write(f"{root}/lib/rustlib/components", "rustc-linux\n")
    write(f"{root}/lib/rustlib/manifest-rustc-linux", "file:lib/library.so\n")
    address = f"https://static.rust-lang.org/{name}.tar.gz"
    manifest = f'[pkg.rustc]\nversion = "1.0"\ntarget.linux.url = "{address}"\n'
    write(f"{root}/lib/rustlib/multirust-channel-manifest.toml", manifest)
    return library


def model() -> str:
    root = f"hub/models--lab--{name}"
    write("public/cdn-lfs.hf.co/blob", data)
    write(f"{root}/blobs/0123", data)
    link = write(f"{root}/snapshots/{'a' * 40}/model.safetensors", "")
    os.remove(link)
    os.symlink("../../blobs/0123", link)
    return link


print({"locked": wheel, "pip": wheel, "rustup": toolchain, "hub": model}[installer]())
