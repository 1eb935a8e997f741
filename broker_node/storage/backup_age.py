"""When a data directory was last backed up. A backup notes it, and the broker has it as a metric.

The times are those of two empty files, so a note needs no free block, and any user can write it.
"""

import time
from contextlib import suppress
from pathlib import Path
from typing import Final

COMPLETED_FILE: Final = "mq9.backup-completed"
# The first attempt since the last complete backup. It reveals a job that has never worked.
ATTEMPTED_FILE: Final = "mq9.backup-attempted"


def note_attempt(directory: Path) -> None:
    """A backup begins. A read-only directory gets no note."""
    with suppress(OSError):
        (directory / ATTEMPTED_FILE).touch(exist_ok=False)


def note_completion(directory: Path) -> None:
    """All parts of a backup are stored and verified."""
    with suppress(OSError):
        (directory / ATTEMPTED_FILE).touch()
    with suppress(OSError):
        (directory / ATTEMPTED_FILE).replace(directory / COMPLETED_FILE)


def age_s(note: Path) -> float | None:
    """Return the age of one of the two files, or None if it does not exist."""
    try:
        return max(time.time() - note.stat().st_mtime, 0.0)
    except OSError:
        return None
