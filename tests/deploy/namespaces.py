"""Runs the entry point as a container engine would: with its own mounts, processes and network, and as another user.

The root directory contains the programs of this machine, and the directories that the Dockerfile creates. Needs root and Linux.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from tests.deploy.composition import DOCKERFILE, ENTRYPOINT, ROOT, image_environment, program_path
from tests.support.process import Process

USER: Final = 10001
RUN_TIMEOUT_S: Final = 120
QUICK: Final = {"MQ9_EMBEDDING": "none", "MQ9_DISK_RESERVE": "0", "MQ9_LAME_DUCK_GRACE_S": "0.05"}
_UNSHARE: Final = ["unshare", "--mount", "--net", "--pid", "--fork", "--kill-child"]
_LOOPBACK_UP: Final = "import fcntl, socket, struct; fcntl.ioctl(socket.socket(), 0x8914, struct.pack('16sH22x', b'lo', 1))"
_MOUNT: Final = """
root=$1 loopback_up=$2; shift 2
python -c "$loopback_up"
mount -t tmpfs -o mode=755 none "$root"
mkdir -m 1777 "$root/tmp"
mkdir "$root/proc" "$root/data"
mount -t proc none "$root/proc"
while [ "$1" != -- ]; do
    mkdir -p "$root$2"
    mount --rbind "$1" "$root$2"
    [ "$3" = rw ] || mount -o remount,bind,ro "$root$2"
    shift 3
done
shift
exec chroot "$root" "$@"
"""


def _as_user(user: int) -> list[str]:
    return [
        "setpriv",
        f"--reuid={user}",
        f"--regid={user}",
        "--clear-groups",
        "env",
        "--chdir=/var/lib/mq9",
    ]


def is_supported() -> bool:
    """Whether this process can create the namespaces, and change its user."""
    try:
        command = [*_UNSHARE, "--mount-proc", "setpriv", f"--reuid={USER}", "nsenter", "--version"]
        return subprocess.run(command, capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def new_volume(path: Path) -> Path:
    """An empty volume, with the owner and the mode of the directories in the image."""
    (mode,) = re.findall(r"install --directory .* --mode (\d+)", DOCKERFILE.read_text())
    path.mkdir(parents=True)
    os.chown(path, USER, USER)
    path.chmod(int(mode, 8))
    return path


class Container:
    """`docker run`. `volumes` has the folder of each mount point; with `:ro` at its end, the mount is read-only."""

    def __init__(
        self,
        folder: Path,
        volumes: Mapping[str, Path],
        *arguments: str,
        user: int = USER,
        **variables: str,
    ) -> None:
        (folder / "root").mkdir(parents=True)
        if "/var/lib/mq9" not in volumes:
            volumes = {
                "/var/lib/mq9": new_volume(folder / os.urandom(32).hex() / "_data"),
                **volumes,
            }
        programs = (
            "/bin",
            "/sbin",
            "/lib",
            "/lib64",
            "/usr",
            "/etc",
            "/dev",
            "/sys",
            sys.base_prefix,
            sys.prefix,
            str(ROOT),
        )
        mounts = [word for path in programs if Path(path).exists() for word in (path, path, "rw")]
        for target, source in volumes.items():
            mounts += [
                str(source),
                target.removesuffix(":ro"),
                "ro" if target.endswith(":ro") else "rw",
            ]
        self._user = user
        self._env = {"PATH": f"{program_path()}:/usr/sbin", "PYTHONPATH": str(ROOT), "HOME": "/tmp"}  # noqa: S108  # its own
        self._env |= image_environment() | QUICK | variables
        start = [
            *_UNSHARE,
            "sh",
            "-euc",
            _MOUNT,
            "sh",
            str(folder / "root"),
            _LOOPBACK_UP,
            *mounts,
            "--",
            *_as_user(user),
        ]
        self.process = Process(
            [*start, str(ENTRYPOINT), *(arguments or ["server"])], folder / "log", self._env
        )
        self.process.spawn()

    def ready_line(self) -> str:
        """Wait until the server is ready."""
        return self.process.read_line(RUN_TIMEOUT_S).strip()

    def failure(self) -> str:
        """The log of a container that does not start."""
        assert self.process.wait(RUN_TIMEOUT_S) in {1, 2}, self.process.log
        assert "Traceback" not in self.process.log
        return self.process.log

    def execute(self, *command: str | Path) -> subprocess.CompletedProcess[str]:
        """`docker exec`."""
        enter = [
            "nsenter",
            f"--target={self._first()}",
            "--mount",
            "--net",
            "--pid",
            "--root",
            *_as_user(self._user),
        ]
        return subprocess.run(
            [*enter, *command],
            env=self._env,
            capture_output=True,
            text=True,
            timeout=RUN_TIMEOUT_S,
            check=False,
        )

    def mq9(self, *arguments: str) -> str:
        """The output of `docker exec NAME mq9-entrypoint ...`, which must succeed."""
        done = self.execute(ENTRYPOINT, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def stop(self) -> None:
        """`docker stop`."""
        os.kill(self._first(), signal.SIGTERM)
        assert self.process.wait(RUN_TIMEOUT_S) == 0, self.process.log

    def _first(self) -> int:
        return int(Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text())
