"""Keeps a restored copy out of the archive of its original: each would delete what the other needs.

    archive.url        the --archive that this data has used last
    archive.original   after a restore: the archives that belong to the original, one in each line

With another URL, the copy reads the original's objects, but deletes only its own.
See docs/design/storage.md#archive.
"""

import logging
import shlex
from pathlib import Path
from typing import Final

from broker_node.cluster.membership.server_data import write_file
from mq9.common.files.text_files import read_text
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.archive")

URL_FILE: Final = "archive.url"
ORIGINAL_FILE: Final = "archive.original"
FILES: Final = (URL_FILE, ORIGINAL_FILE)


def read_urls(path: Path) -> set[str]:
    """Return the URLs in one of the two files, if it exists. Raises INVALID_REQUEST."""
    return set(read_text(path).splitlines()) if path.exists() else set()


def check_owner(directory: Path, archive: str) -> None:
    """Raise INVALID_REQUEST if `archive` belongs to the original of this data."""
    path = directory / ORIGINAL_FILE
    if not archive or archive.rstrip("/") not in read_urls(path):
        return
    reason = (
        f"{directory} is a restored copy, and the archive {archive} belongs to its original. "
        "Each would delete objects that the other needs. Give the copy another --archive URL: "
        "it still reads the original's objects. If the original never runs again, "
        f"restore with --take-archive, or run `rm {shlex.quote(str(path))}`"
    )
    raise error("INVALID_REQUEST", reason=reason)


def note_archive(directory: Path, archive: str) -> None:
    """Remember the --archive of a broker. Without one, its objects stay where they are."""
    path, url = directory / URL_FILE, archive.rstrip("/")
    try:
        if url and read_urls(path) != {url}:
            write_file(path, f"{url}\n")
    except Mq9Error as failure:  # A broker with a full disk must start.
        log.warning("backups do not name the archive: %s", failure.text)
