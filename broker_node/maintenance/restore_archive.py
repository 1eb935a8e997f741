"""Finds the archives that belong to the original of a restored copy. See archive_owner.py."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

from broker_node.cluster.membership.archive_owner import FILES, ORIGINAL_FILE, read_urls
from broker_node.restoration.data_files import FileReader, storage_errors
from broker_node.storage.archive import decode_block
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, archive_key, object_in_key
from mq9.lmdb_format.lmdb_file import DATA_FILE

_BLOCK_KEY_BYTES: Final = len(archive_key(0, 0, 0))  # Only the key of an unused object is longer.


def settle_archives(folder: Path, *, takes_over: bool) -> list[str]:
    """Record the archives that the restored data in `folder` may not use, and return them.

    With `takes_over`, it replaces its original, so there are none.
    """
    urls: set[str] = set()
    for note in [path for name in FILES for path in folder.rglob(name)]:
        urls |= read_urls(note)
        note.unlink()
    if takes_over:
        return []
    # An earlier release has left no notes, and an archive can have moved.
    for path in folder.rglob(DATA_FILE):
        with storage_errors(folder), closing(FileReader(path)) as source:
            urls.update(url.rsplit("/", 2)[0] for url in _objects_in(source))
    if urls:
        lines = "".join(f"{url}\n" for url in sorted(urls))
        (folder / ORIGINAL_FILE).write_text(lines, encoding="utf-8")
    return sorted(urls)


def _objects_in(source: FileReader) -> Iterator[str]:
    """Yield the URLs of the objects that a data file needs, or will delete."""
    for key, row in source.rows(Table.ARCHIVE):
        is_block = len(key) == _BLOCK_KEY_BYTES and key[8] < TIERS
        url = decode_block(key, row).object if is_block else ""
        if len(key) > _BLOCK_KEY_BYTES:
            url = object_in_key(key)
        if url:
            yield url
