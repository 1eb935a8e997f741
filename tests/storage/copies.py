"""A copy of one data directory, as a backup makes it."""

import shutil
from contextlib import closing
from pathlib import Path

from broker_node.storage.held_data import HeldData
from broker_node.storage.lmdb_store import LmdbStore
from mq9.lmdb_format.lmdb_file import DATA_FILE


def copy_data(source: Path, folder: Path) -> None:
    """Copy the data file of a directory, whose server may run, to a new folder. Raises STORAGE_FAILED."""
    with closing(HeldData(source)) as data:
        data.hold()
        data.copy(folder)


def crash(store: LmdbStore, directory: Path, data_file: Path | str | None = None) -> Path:
    """A copy of the directory of an open store; optionally with an older data file."""
    shutil.copytree(store.directory, directory)
    if data_file is not None:
        shutil.copy(data_file, directory / DATA_FILE)
    return directory
