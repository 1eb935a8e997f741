"""A copy of one data directory, as a backup makes it."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

from broker_node.storage.held_data import HeldData


def copy_data(source: Path, folder: Path) -> None:
    """Copy the data file of a directory, whose server may run, to a new folder. Raises STORAGE_FAILED."""
    with closing(HeldData(source)) as data:
        data.hold()
        data.copy(folder)
