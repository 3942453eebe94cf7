"""The machine in the recording: the account `you` on the host `laptop`, with a Python project and an ssh login to `big`.

bubblewrap gives it these names, and a private /home, /tmp, /run and network. The user's configuration, agent and nodes are therefore out of
reach. It also has a pid namespace, so the kernel ends sshd and afield's daemons when bubblewrap ends.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

PROJECT = "python-dotenv"
VERSION = "1.2.5"
# What pip needs to install the project, and what its tests need.
PACKAGES = ["setuptools", "pytest", "click"]
STEP_SECONDS_MAX = 300

ENVIRONMENT = {
    "HOME": "/home/you",
    "USER": "you",
    "LOGNAME": "you",
    "SHELL": "/bin/bash",
    "LANG": "C.UTF-8",
    "TERM": "xterm-256color",
    "PATH": f"/home/you/{PROJECT}/.venv/bin:/home/you/.local/bin:/usr/bin:/bin:/usr/sbin",
    "XDG_RUNTIME_DIR": "/run/laptop",
}

FILES = {
    "passwd": f"you:*:{os.getuid()}:{os.getgid()}::/home/you:/bin/bash\n",
    "group": f"you:*:{os.getgid()}:\n",
    # The window title tells `Terminal` the status of the last command.
    "home/you/.bashrc": r"PS1='\[\e]2;$?\a\e[1;34m\]\w\[\e[0m\]\$ '" + "\n",
    # Debian's /etc/bash.bashrc otherwise prints a hint about sudo.
    "home/you/.hushlogin": "",
    "home/you/.ssh/config": "Host big\nHostName 127.0.0.1\nPort 2222\nHostKeyAlias big\n",
    "home/big/sshd_config": """\
ListenAddress 127.0.0.1:2222
HostKey /home/big/host_key
AuthorizedKeysFile /home/you/.ssh/id_ed25519.pub
PidFile none
StrictModes no
SetEnv HOME=/home/big XDG_RUNTIME_DIR=/run/big
""",
}

INSTALL = """
chmod go-rwx ~/.ssh ~/.ssh/config
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
ssh-keygen -q -t ed25519 -N '' -f /home/big/host_key
echo "big $(cat /home/big/host_key.pub)" > ~/.ssh/known_hosts
python3 -m venv .venv
.venv/bin/pip install --quiet --no-index --find-links /home/downloads --editable . "$@"
"""

LOGIN = """
"$(command -v sshd)" -f /home/big/sshd_config
ssh -n -o BatchMode=yes -o ConnectionAttempts=5 big true
exec setsid --ctty --wait bash
"""


class Laptop:
    """Keeps the machine's files in an empty directory. Call `install` first."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def install(self, program: Path) -> None:
        """Creates the account, and installs afield and the project in it."""
        for name, text in FILES.items():
            path = self.directory / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        home = self.directory / "home/you"
        (home / ".local/bin").mkdir(parents=True)
        shutil.copy(program, home / ".local/bin/afield")

        # The user's own pip downloads, because it knows the index and the proxy.
        downloads = self.directory / "home/downloads"
        pip = [sys.executable, "-m", "pip", "download", "--quiet", "--dest", str(downloads)]
        subprocess.run([*pip, "--no-binary", PROJECT, f"{PROJECT}=={VERSION}", *PACKAGES], check=True, timeout=STEP_SECONDS_MAX)
        stem = f"{PROJECT.replace('-', '_')}-{VERSION}"
        subprocess.run(["tar", "xf", downloads / f"{stem}.tar.gz", "-C", home], check=True)
        (home / stem).rename(home / PROJECT)

        subprocess.run(self._command(INSTALL, *PACKAGES), check=True, timeout=STEP_SECONDS_MAX)

    def login_command(self) -> list[str]:
        """Returns a command that starts the node's sshd, and then an interactive bash in the project.

        As after a real login, bash leads the session of its terminal, which therefore must not belong to another session.
        """
        return self._command(LOGIN)

    def _command(self, script: str, *arguments: str) -> list[str]:
        options = [
            ("--unshare-user", "--unshare-pid", "--unshare-net", "--unshare-uts", "--die-with-parent"),
            ("--hostname", "laptop"),
            ("--dev-bind", "/", "/"),
            ("--proc", "/proc"),
            *(("--bind", str(self.directory / name), f"/etc/{name}") for name in ("passwd", "group")),
            ("--bind", str(self.directory / "home"), "/home"),
            # ssh would refuse root's files in /etc/ssh, which belong to nobody in a user namespace.
            *(("--tmpfs", path) for path in ("/tmp", "/run", "/etc/ssh")),
            *(("--perms", "700", "--dir", path) for path in ("/run/laptop", "/run/big")),
            ("--chdir", f"/home/you/{PROJECT}"),
            ("--clearenv",),
            *(("--setenv", name, value) for name, value in ENVIRONMENT.items()),
        ]
        return ["bwrap", *(word for option in options for word in option), "sh", "-ec", script, "sh", *arguments]
