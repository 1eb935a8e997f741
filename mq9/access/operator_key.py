"""The operator key: a file in the data directory of a broker. Who can read it may do everything.

It protects nothing less than before: a program that can read this directory can also read all messages. `mq9 console` creates
the file, so that an operator of this machine needs no other credentials.
"""

from __future__ import annotations

import os
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from mq9.backups import check_no_backup
from mq9.limits import SECRET_FILE_BYTES_MAX
from mq9.settings import WILDCARDS
from mq9.text_files import read_bytes

FILE: Final = "operator.key"
MONITOR_FILE: Final = "monitor.url"
PREFIX: Final = "mq9operator_"  # the broker reads the file only for tokens that begin like this


def read_or_create(data_dir: Path) -> str:
    """The key of the broker with this data directory. Raises OSError, or INVALID_REQUEST for a backup."""
    check_no_backup(data_dir)
    path, owner = data_dir / FILE, data_dir.stat()
    with (
        suppress(FileExistsError),
        os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file,
    ):
        if os.geteuid() == 0:
            # the broker may run as another user
            os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
        file.write(PREFIX + secrets.token_urlsafe(32))
    return read_bytes(path, SECRET_FILE_BYTES_MAX).decode(errors="replace")


def save_monitor(data_dir: Path, host: str, port: int) -> None:
    """Remember where the running broker has its monitoring pages, for `mq9 console`. Raises OSError."""
    address = "127.0.0.1" if host in WILDCARDS else f"[{host}]" if ":" in host else host
    (data_dir / MONITOR_FILE).write_text(f"http://{address}:{port}\n")


def monitor_of(data_dir: Path) -> str:
    """The URL of the monitoring pages; empty if the broker has never had any."""
    with suppress(OSError):
        return read_bytes(data_dir / MONITOR_FILE).decode(errors="replace").strip()
    return ""
