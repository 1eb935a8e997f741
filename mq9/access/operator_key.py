"""The operator key: a file in the data directory of a broker. Who can read it may do everything.

A program that can read this directory can also read all messages. `mq9 console`, a start in a
terminal and other commands create the file, so that an operator of this machine needs no other
credentials.
"""

import hmac
import os
import secrets
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from mq9.access import login_codes
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX
from mq9.common.config.settings import WILDCARDS
from mq9.common.files.backups import check_no_backup
from mq9.common.files.text_files import read_bytes

FILE: Final = "operator.key"
MONITOR_FILE: Final = "monitor.url"
PREFIX: Final = "mq9operator_"  # the broker reads the file only for tokens that begin like this
PROOF_PREFIX: Final = "mq9proof_"


class Binding(NamedTuple):
    """The one connection for which a proof is valid.

    Each side takes `host` and `port` of the broker from its own socket. So a program that passes
    on the INFO of a broker gets a proof for its own address, which that broker rejects.
    """

    server_id: str
    client_id: str
    host: str
    port: int


def proof_of(key: bytes, binding: Binding) -> str:
    """Return a token that shows the possession of the key without revealing it."""
    return PROOF_PREFIX + hmac.digest(key, ascii(tuple(binding)).encode(), "sha256").hex()


def read_or_create(data_dir: Path) -> str:
    """The key of the broker with this data directory.

    Raises OSError, or INVALID_REQUEST for a backup.
    """
    check_no_backup(data_dir)
    path = data_dir / FILE
    if not path.exists():
        _create(path)
    return read_bytes(path, SECRET_FILE_BYTES_MAX).decode(errors="replace")


def _create(path: Path) -> None:
    """Create the key atomically, because several commands can do this at the same time."""
    draft, owner = path.with_suffix(f".{secrets.token_hex(8)}"), path.parent.stat()
    try:
        with os.fdopen(os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
            if os.geteuid() == 0:
                # the broker may run as another user
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
            file.write(PREFIX + secrets.token_urlsafe(32))
        try:
            path.hardlink_to(draft)
        except OSError:
            if not path.exists():  # The file system has no hard links.
                draft.replace(path)
    finally:
        draft.unlink(missing_ok=True)


def login_link(data_dir: Path, monitor: str, key: str, *, is_permanent: bool = False) -> str:
    """Return a link that logs in at the console with the URL `monitor`. Raises OSError."""
    secret = key if is_permanent else login_codes.issue(data_dir, key)
    return f"{monitor}/console/#key={secret}"


def print_login_link(data_dir: Path) -> None:
    """Print the link to the console of a broker that has just started, but only to a terminal."""
    if sys.stdout is None or not sys.stdout.isatty():
        return
    text = "For the web console, run `mq9 console`, and open its link."
    if not _is_container_log():
        with suppress(OSError):
            link = login_link(data_dir, monitor_of(data_dir), read_or_create(data_dir))
            text = f"Open the web console. This link logs in once, with full access:\n  {link}"
    print(f"\n{text}\n", flush=True)  # noqa: T201  # a log must not get it


def _is_container_log() -> bool:
    """Return whether the output is the terminal of process 1, which `docker run -t` records."""
    with suppress(OSError):
        return os.path.samestat(os.fstat(sys.stdout.fileno()), Path("/proc/1/fd/1").stat())
    return False


def save_monitor(data_dir: Path, host: str, port: int) -> None:
    """Remember where the running broker has its monitoring pages, for `mq9 console`.

    Raises OSError.
    """
    address = "127.0.0.1" if host in WILDCARDS else f"[{host}]" if ":" in host else host
    login_codes.announce(data_dir)
    (data_dir / MONITOR_FILE).write_text(f"http://{address}:{port}\n")


def monitor_of(data_dir: Path) -> str:
    """The URL of the monitoring pages; empty if the broker has never had any."""
    with suppress(OSError):
        return read_bytes(data_dir / MONITOR_FILE).decode(errors="replace").strip()
    return ""
