"""Where the data of a container is: in a volume at /data, or in one at /var/lib/mq9.

The image declares /var/lib/mq9 as a volume, so the engine always mounts something there, if
necessary a volume without a name. Therefore a mount at /data shows what the user wants, and a mount
at /var/lib/mq9 does not.
"""

import os
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from mq9.common.files.backups import MANIFEST, PARTIAL_FILE
from mq9.common.files.file_systems import own_entries
from mq9.errors import error

VARIABLES: Final = {"broker": "MQ9_DATA_DIR", "meta": "MQ9_META_DATA_DIR"}  # by role
# The values of these variables in the Dockerfile. The dot distinguishes them from the same paths
# that a user has set.
IMAGE_VALUES: Final = {role: f"/var/lib/mq9/./{role}" for role in VARIABLES}
TOKEN_FILE: Final = "client.token"  # noqa: S105  # the name of a file
_DATA_FILES: Final = ("data.mdb", "cluster.json")  # of one process, and of workers
_UNNAMED_VOLUME: Final = re.compile(r"/[0-9a-f]{64}/_data$")


def read_mounts() -> dict[Path, str]:
    """Return the mount points of this process, each with its path in the mounted file system."""
    try:
        lines = Path("/proc/self/mountinfo").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    mounts = {}
    for line in lines:
        _id, _parent_id, _device, root, mount_point, *_ = line.split()
        mounts[Path(mount_point)] = root
    return mounts


@dataclass(frozen=True, slots=True)
class Volumes:
    """The two places for data. `mounts` is the result of `read_mounts`."""

    mounts: Mapping[Path, str]
    data: Path = Path("/data")
    default: Path = Path("/var/lib/mq9")

    def directory(self, role: str) -> Path:
        """The data directory of a role, if the user has set none.

        Raises INVALID_REQUEST if there are several with data.
        """
        default = self.default / role
        mounted = self.data / role
        if not self._is_data_mounted(role):
            return default
        # A directory of `mq9 server` can be mounted itself. A mounted backup is the source of a
        # restore. The target of a failed one counts, so that no server starts empty below it.
        is_direct = any(os.path.lexists(self.data / name) for name in (*_DATA_FILES, PARTIAL_FILE))
        candidates = {
            default: has_data(default, if_unreadable=True),
            mounted: has_data(mounted, if_unreadable=False),
            self.data: is_direct and not os.path.lexists(self.data / MANIFEST),
        }
        used = [path for path, is_used in candidates.items() if is_used]
        if len(used) > 1:
            remedy = f"Set {VARIABLES[role]} to the one that mq9 must use, or remove the other one"
            raise error(
                "INVALID_REQUEST", reason=f"both {used[0]} and {used[1]} contain data. {remedy}"
            )
        return used[0] if used else mounted

    def warning(self, role: str, directory: Path) -> str:
        """Return why a new container might not find the data in `directory`, or an empty text."""
        if directory != self.default / role:
            return ""
        if self._is_data_mounted(role):
            return (
                f"{self.data} is not used, because {directory} contains data. "
                f"To move the data, stop the container, and move this directory to {self.data / role}"
            )
        is_volume_unnamed = _UNNAMED_VOLUME.search(self.mounts.get(self.default, ""))
        if is_volume_unnamed and directory not in self.mounts:
            return f"the data is in a volume without a name, so a new container starts empty. To keep it: -v mq9-data:{self.data}"
        return ""

    def _is_data_mounted(self, role: str) -> bool:
        return self.data in self.mounts or self.data / role in self.mounts


def has_data(directory: Path, *, if_unreadable: bool) -> bool:
    """Whether a server has used this directory. One that has lost its data file still counts."""
    try:
        return any(not path.name.startswith(TOKEN_FILE) for path in own_entries(directory))
    except PermissionError:
        return if_unreadable
    except OSError:
        return False


def check_writable(directory: Path) -> None:
    """Raise INVALID_REQUEST, with the remedy, if this user cannot create or change a directory."""
    directory = directory.absolute()
    # This is the directory itself, or the folder in which it would be created.
    folder = next(path for path in (directory, *directory.parents) if os.path.lexists(path))
    if not folder.is_dir():
        raise error(
            "INVALID_REQUEST",
            reason=f"{folder} is not a directory. Mount a volume or a folder there",
        )
    if os.statvfs(folder).f_flag & os.ST_RDONLY:
        raise error(
            "INVALID_REQUEST",
            reason=f"{folder} is read-only. Mount a volume for {directory}, without `:ro`",
        )
    rights = {folder: os.R_OK | os.W_OK | os.X_OK}
    rights |= {directory / name: os.R_OK | os.W_OK for name in _DATA_FILES}
    for path, needed in rights.items():
        if os.path.lexists(path) and not os.access(path, needed):
            raise error("INVALID_REQUEST", reason=_explain_missing_rights(path))


def _explain_missing_rights(path: Path) -> str:
    """Return the error text for a path that this user cannot change, with the remedy."""
    status = path.lstat()
    owner = status.st_uid
    user, group = os.getuid(), os.getgid()
    if owner == user:
        remedy = "On the host, run `chmod -R u+rwX FOLDER` for the mounted folder. With SELinux, add `:Z` to the mount"
    else:
        remedy = f"On the host, run `sudo chown -R {user}:{group} FOLDER` for the folder that is mounted there"
        is_owned_by_root = owner == 0
        if not is_owned_by_root:
            remedy += f", or start the container with `--user {owner}:{status.st_gid}`"
    return f"user {user} cannot write to {path}, which user {owner} owns. {remedy}"
