"""The file system of a data directory: whether it is remote, and which entries a new one has.

LMDB maps its file into memory and locks it, and both need a disk of this machine. A network file
system can lose writes, allow two brokers to use one directory, and end the process when its
connection breaks.
"""

import os
from pathlib import Path
from typing import Final

from mq9.errors import error

MOUNTS: Final = Path("/proc/self/mountinfo")  # only on Linux
_REMOTE: Final = frozenset({
    "nfs", "nfs4", "cifs", "smb3", "smbfs", "afs", "ceph", "glusterfs", "lustre", "fuse.ceph",
    "fuse.ceph-fuse", "fuse.gcsfuse", "fuse.glusterfs", "fuse.rclone", "fuse.s3fs", "fuse.sshfs",
})  # fmt: skip
# With another transport, 9p is how WSL, gVisor and virtual machines show a disk of their host.
_REMOTE_9P: Final = frozenset({"trans=tcp", "trans=rdma"})
# A new disk has such entries: those of ext4 and XFS, of storage servers, of ZFS, and of macOS and
# Windows.
OF_FILE_SYSTEM: Final = frozenset(
    {
        "lost+found",
        ".snapshot",
        ".snapshots",
        ".zfs",
        ".fseventsd",
        ".Spotlight-V100",
        ".Trashes",
        ".DS_Store",
        "System Volume Information",
        "$RECYCLE.BIN",
    }
)


def own_entries(directory: Path) -> list[Path]:
    """The entries of a directory without those of a new disk; none if it does not exist.

    Raises OSError.
    """
    try:
        return sorted(path for path in directory.iterdir() if path.name not in OF_FILE_SYSTEM)
    except FileNotFoundError:
        return []


def remote_type(directory: Path, mounts: Path = MOUNTS) -> str:
    """The type of the network file system that contains the directory, or will contain it.

    The result is empty if it is a local one.
    """
    existing = next(
        path for path in (directory.absolute(), *directory.absolute().parents) if path.exists()
    )
    device = existing.stat().st_dev
    number = f"{os.major(device)}:{os.minor(device)}"
    try:
        lines = mounts.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    for line in lines:  # 36 35 98:0 /root /mnt rw,noatime master:1 - ext3 /dev/root rw
        mount, _, file_system = line.partition(" - ")
        if number in mount.split()[2:3]:
            name, *_, options = file_system.split(" ")
            is_remote_9p = name == "9p" and not _REMOTE_9P.isdisjoint(options.split(","))
            return name if name in _REMOTE or is_remote_9p else ""
    return ""


def check_local(directory: Path, env_prefix: str, mounts: Path = MOUNTS) -> None:
    """Raise INVALID_REQUEST if a data directory is on a network file system.

    `env_prefix` begins the variables of the program.
    """
    if name := remote_type(directory, mounts):
        reason = (
            f"{directory} is on a network file system ({name}), which can corrupt the data. "
            "Use a disk of this machine or block storage, or accept the risk with "
            f"--allow-network-disk ({env_prefix}ALLOW_NETWORK_DISK=true)"
        )
        raise error("INVALID_REQUEST", reason=reason)
