"""The codes in printed links, each of which the web console exchanges once for the operator key.

A browser keeps each link in its history, so a link must be worthless after its use. An unused code
is an empty file in the broker's data directory. The file's name is an HMAC of the code under the
key: it reveals neither, and deleting the key also revokes the codes.

A file survives a restart, and an empty one needs no free block. `POST /console/login` deletes it,
and returns the key.
"""

import hmac
import secrets
from contextlib import suppress
from pathlib import Path
from typing import Final

from mq9.common.config.limits import LOGIN_CODE_S

PREFIX: Final = "mq9code_"
# Without this file, the commands of release 0.11 print the key itself in the link.
_MARK: Final = "login.codes"


def announce(data_dir: Path) -> None:
    """Mark the directory of a broker that accepts codes. Raises OSError."""
    (data_dir / _MARK).touch()


def issue(data_dir: Path, key: str) -> str:
    """Return a new code, and delete the expired ones. Raises OSError."""
    code = PREFIX + secrets.token_urlsafe(24)
    path = _path_of(data_dir, key, code)
    path.touch()
    now_s = path.stat().st_mtime
    for other in data_dir.glob(f"{_MARK}.*"):
        with suppress(OSError):  # The broker or another command can delete it first.
            if _has_expired(other, now_s):
                other.unlink()
    return code


def redeem(data_dir: Path, key: str, code: str, now_s: float) -> bool:
    """Use a code up, and return whether it was valid."""
    path = _path_of(data_dir, key, code)
    try:
        has_expired = _has_expired(path, now_s)
        path.unlink()
    except OSError:
        return False
    return not has_expired


def _has_expired(path: Path, now_s: float) -> bool:
    return now_s - path.stat().st_mtime > LOGIN_CODE_S


def _path_of(data_dir: Path, key: str, code: str) -> Path:
    digest = hmac.digest(key.encode(), code.encode(errors="replace"), "sha256")
    return data_dir / f"{_MARK}.{digest.hex()}"
