"""The child process of verify.py, which reads all data of a data directory.

    python -m broker_node.storage.verify_child DIR

It writes each finding as one line of JSON to standard output, and `Done` as the last line. It reads
the file without LMDB (`pages.py`), so that corrupt data should not end it. If the process dies
nevertheless, the last line is missing. It checks:

- that no acknowledged commit is lost (`loss.py`);
- both meta pages, and the structure of LMDB, including the free list;
- every page of every table, and the checksum of every record;
- the number of rows of each table against the number in its tree;
- the number of messages of each mailbox, by tier and delayed, against its STATE row and, for a
  stream, against its index;
- the number of parts of each object.
"""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

import lmdb.verify
import msgspec

from broker_node.storage.findings import Done, Finding, describe_key, mailbox_of
from broker_node.storage.interface import Table
from broker_node.storage.loss import examine
from broker_node.storage.row_checks import Report, RowChecker
from mq9.errors import Mq9Error, StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file, read_meta_pages
from mq9.lmdb_format.pages import BadPage, PageReader, Tree

_STRUCTURE_MAX: Final = 20  # messages of LMDB's own verifier; one corrupt page causes many


class _Checker:
    """One pass over the pages of the file. row_checks.py checks their rows."""

    def __init__(self, directory: Path, report: Report) -> None:
        self._path = directory / DATA_FILE
        self._report = report
        self._rows: dict[str, int] = {}

    def run(self) -> Done:
        """Check everything. Raises STORAGE_FAILED for a newer release, whose rows may differ."""
        try:
            found = examine(self._path.parent)
            checkpoint = found.checkpoint
            meta = check_file(self._path, checkpoint.meta_pages if checkpoint else None)
        except Mq9Error as failure:
            if failure.code != "DATA_DAMAGED":
                raise
            self._report(Finding("file", failure.text.removeprefix("damaged data: ")))
            return Done({}, 0)
        for finding in found.findings[:1]:  # the reason for a loss; its mailboxes come last
            self._report(finding)
        reader = PageReader(self._path, meta)
        trees = reader.tables(
            lambda page: self._report(Finding("page", f"page {page.page} (tables): {page.reason}"))
        )
        checker = RowChecker(meta.txnid, self._report)
        for table in Table:
            tree = trees.get(table.name.encode())
            if tree is not None:
                self._check_table(table, reader, tree, checker)
            else:
                checker.on_missing_table(table)
        checker.check_counts()
        reader.close()
        # LMDB's verifier uses the meta pages in the file. Its result means nothing if the next
        # start replaces them. It runs late, because the findings above also name the mailboxes.
        if checkpoint is None or self._has_meta_pages(checkpoint.meta_pages):
            self._check_structure()
        # These come last, because there can be more mailboxes than a report lists.
        for finding in found.findings[1:]:
            self._report(finding)
        return Done(self._rows, checker.mailboxes, len(found.records))

    def _has_meta_pages(self, pages: tuple[bytes, bytes]) -> bool:
        with self._path.open("rb") as file, suppress(Mq9Error):
            return read_meta_pages(file.fileno()) == pages
        return False

    def _check_structure(self) -> None:
        """Run LMDB's own verifier. It detects pages that are in use twice, or in use and free."""
        try:
            # The stub of lmdb lacks this module.
            problems = lmdb.verify.verify(str(self._path))  # type: ignore[no-untyped-call]
        except lmdb.verify.VerifyError as failure:
            problems = [str(failure)]
        # Pages that nothing uses do no harm.
        problems = [problem for problem in problems if "a leak" not in problem]
        for problem in problems[:_STRUCTURE_MAX]:
            self._report(Finding("structure", problem))
        more = len(problems) - _STRUCTURE_MAX
        if more > 0:
            self._report(Finding("structure", f"and {more} more", count=more))

    def _check_table(
        self, table: Table, reader: PageReader, tree: Tree, checker: RowChecker
    ) -> None:
        rows = reader.rows(tree, lambda page: checker.on_bad_page(table, _bad_page(table, page)))
        count = self._rows[table.name] = sum(1 for _ in checker.checked(table, rows))
        if count != tree.entries:
            missing = tree.entries - count
            word = "missing" if missing > 0 else "too many"
            self._report(
                Finding(
                    "count",
                    f"{abs(missing)} of {tree.entries} rows are {word}",
                    table=table.name,
                    count=abs(missing),
                )
            )


def _bad_page(table: Table, page: BadPage) -> Finding:
    first = describe_key(table, page.low) if page.low else "the start"
    last = describe_key(table, page.high) if page.high is not None else "the end"
    mailbox = mailbox_of(table, page.low) if page.low else None
    if page.high is None or mailbox_of(table, page.high) != mailbox:
        mailbox = None  # The page contained rows of several mailboxes.
    return Finding(
        "page",
        f"page {page.page}: {page.reason}",
        table=table.name,
        mailbox=mailbox,
        first=first,
        last=last,
    )


def check_directory(directory: Path, report: Report) -> Done:
    """Check `directory` in this process. Raises STORAGE_FAILED when a newer release wrote it."""
    return _Checker(directory, report).run()


def main() -> int:
    """Check the directory of the first argument. Exits 0 also when it is corrupt."""
    encoder = msgspec.json.Encoder()
    out = sys.stdout.buffer

    def write(item: Finding | Done) -> None:
        out.write(encoder.encode(item) + b"\n")
        out.flush()

    try:
        write(check_directory(Path(sys.argv[1]), write))
    except StorageError as failure:
        write(Finding("format", failure.text))
    return 0


if __name__ == "__main__":
    sys.exit(main())
