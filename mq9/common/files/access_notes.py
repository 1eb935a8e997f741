"""The files in which a data directory remembers its ACL.

    access.path       where a single server has its ACL. The data is *protected* while this exists
    access.last       a copy of the ACL that this server had last, for the day that its file is lost
    access.restored   the ACL of a cluster, after `mq9 restore --merge`
    access.carried    the ACL of workers whose stores are merged; empty if they had none
    access.digest     identifies the --access-file that a cluster has copied
    access.pending    the ACL that the next start gives to a stopped local cluster

broker_node/cluster/membership/protection.py and copied_acl.py beside it have the rules.
See docs/design/deployment.md#protected-data.
"""

import os
import shlex
import stat
from pathlib import Path
from typing import Final

from mq9.common.files.text_files import read_text

PATH_FILE: Final = "access.path"
LAST_FILE: Final = "access.last"
RESTORED_FILE: Final = "access.restored"
CARRIED_FILE: Final = "access.carried"
DIGEST_FILE: Final = "access.digest"
PENDING_FILE: Final = "access.pending"


def noted_file(directory: Path) -> Path | None:
    """Return the --access-file that protects the data, or None. Raises INVALID_REQUEST."""
    note = directory / PATH_FILE
    return directory / read_text(note).strip() if os.path.lexists(note) else None


def default_file(directory: Path) -> str:
    """Return the ACL file of a single server that names none; empty if there is none.

    A restored ACL is out of date once the server has run with another file, or has workers.
    """
    restored = directory / RESTORED_FILE
    if not os.path.lexists(restored):
        return ""
    noted = noted_file(directory)
    applies = noted == restored if noted else not os.path.lexists(directory / "cluster.json")
    return str(restored) if applies else ""


def has_content(path: Path) -> bool:
    """Whether an ACL file exists, and is not empty. It is not read, because it can be a pipe."""
    try:
        status = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    except OSError:
        return True  # Its reader reports the reason.
    return status.st_size > 0 or not stat.S_ISREG(status.st_mode)


def way_out(directory: Path) -> str:
    """Return the remedies for protected data whose ACL is not found."""
    last = directory / LAST_FILE
    copy = f"; if it is lost, {last} is a copy of its last version" if has_content(last) else ""
    marks = (directory / name for name in (PATH_FILE, RESTORED_FILE))
    command = shlex.join(["rm", *(str(path) for path in marks if os.path.lexists(path))])
    return (
        f"Name the ACL with --access-file (MQ9_ACCESS_FILE){copy}. "
        f"To serve the data without users, grants and content policy, first run `{command}`"
    )
