"""How much space the backups of a data directory need. They note it, and the broker keeps it.

The writes during a backup must fit into the space that history leaves. A larger disk does not help,
because its history takes longer to copy. So each backup that runs out of space doubles the amount.

The note is the length of a file without content, so it needs no free block.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from mq9.common.config.limits import DISK_WATERMARK_FRACTION

SPACE_FILE: Final = "mq9.backup-room"
_DOUBLINGS_MAX: Final = 2  # History keeps half of the capacity.


def ask_for_more_space(directory: Path) -> bool:
    """A backup has run out of space. Return whether the broker is now asked for more."""
    doublings = _doublings(directory)
    if doublings < _DOUBLINGS_MAX:
        with suppress(OSError), (directory / SPACE_FILE).open("ab") as note:
            note.truncate(doublings + 1)
    return _doublings(directory) > doublings


def wanted_fraction(directory: Path) -> float:
    """Return the part of the capacity that history should leave; 0 if no backup has asked."""
    doublings = _doublings(directory)
    return DISK_WATERMARK_FRACTION * (1 << doublings) if doublings else 0.0


def _doublings(directory: Path) -> int:
    try:
        return min((directory / SPACE_FILE).stat().st_size, _DOUBLINGS_MAX)
    except OSError:
        return 0
