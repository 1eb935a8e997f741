"""Finds lost and misplaced writes of pages in a large data file, which row checksums do not show.

The check compares each page with its parent page, and the number of rows with that of the table. It
reads no values.
See docs/design/storage.md#corruption.
"""

import time
from contextlib import closing
from pathlib import Path
from typing import NoReturn

from broker_node.storage.loss import advice
from mq9.errors import error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from mq9.lmdb_format.pages import BadPage, PageReader


def check_pages(directory: Path, limit_s: float) -> bool:
    """Check the pages, and return False if the time has ended first. Raises DATA_DAMAGED.

    No process may write to the file meanwhile.
    """

    def fail(reason: str) -> NoReturn:
        raise error("DATA_DAMAGED", reason=f"{DATA_FILE}: {reason}; {advice(directory)}")

    def on_bad_page(page: BadPage) -> None:
        fail(f"page {page.page}: {page.reason}")

    path, end_s = directory / DATA_FILE, time.monotonic() + limit_s
    with closing(PageReader(path, check_file(path))) as reader:
        trees = reader.tables(on_bad_page)
        smallest_first = sorted(trees.items(), key=lambda table: table[1].entries)
        for name, tree in smallest_first:
            rows = 0
            for count in reader.row_counts(tree, on_bad_page):
                rows += count
                if time.monotonic() >= end_s:
                    return False
            if rows != tree.entries:
                fail(f"table {name.decode(errors='replace')} has {rows} rows of {tree.entries}")
    return True
