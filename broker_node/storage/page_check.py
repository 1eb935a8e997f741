"""Finds lost and misplaced writes of pages in a large data file, which the checksums of rows do not show.

It compares each page with its parent page, and the number of rows with that of the table. It reads no values.
See docs/design/storage.md#corruption.
"""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path
from typing import NoReturn

from broker_node.storage.loss import advice
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from mq9.lmdb_format.pages import BadPage, PageReader


def check_pages(directory: Path, limit_s: float) -> bool:
    """Returns False if the time has ended first. Raises DATA_DAMAGED. No process may write to the file meanwhile."""

    def fail(reason: str) -> NoReturn:
        raise error("DATA_DAMAGED", reason=f"{DATA_FILE}: {reason}; {advice(directory)}")

    def on_bad_page(page: BadPage) -> None:
        fail(f"page {page.page}: {page.reason}")

    path, end_s = directory / DATA_FILE, time.monotonic() + limit_s
    with closing(PageReader(path, check_file(path))) as reader:
        for name, tree in sorted(
            reader.tables(on_bad_page).items(), key=lambda table: table[1].entries
        ):
            rows = 0
            for count in reader.row_counts(tree, on_bad_page):
                rows += count
                if time.monotonic() >= end_s:
                    return False
            if rows != tree.entries:
                fail(f"table {name.decode(errors='replace')} has {rows} rows of {tree.entries}")
    return True
