"""Corrupt files: the store returns no wrong data, the verification reports all corruption, and restarts do not
crash again and again."""

import random
import re
import shutil
import signal
import struct
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import pytest

from broker_node.storage import layout, records
from broker_node.storage.directory import (
    ACCEPTED_FILE,
    CRASH_FILE,
    CRASH_FILE_OLD,
    DAMAGED_FOLDER,
    LOCK_FILE,
)
from broker_node.storage.findings import Finding
from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.verify import VerificationReport, verify_directory
from mq9.errors import StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from tests.storage import workload
from tests.storage.conftest import OpenLmdb
from tests.storage.corruption import overwrite
from tests.storage.processes import Checker, run

PAGE = 4096
FLIPS = 150
LONG_FLIPS = 10_000
META_MAGIC = 16  # offset of the bytes with which LMDB recognises its first meta page


@pytest.fixture
def data(tmp_path: Path, open_lmdb: OpenLmdb) -> Path:
    """A closed store with the workload."""
    directory = tmp_path / "data"
    store = open_lmdb(directory)
    run = workload.Workload()
    for _ in range(workload.COMMITS):
        store.commit(run.next_batch())
    store.close()
    return directory


@pytest.fixture
def pages(data: Path) -> Path:
    return data / DATA_FILE


def kinds(report: VerificationReport) -> set[str]:
    return {finding.kind for finding in report.findings}


def leaf_of(path: Path, table: Table, key: bytes) -> int:
    """The number of the leaf page with this row. The file may also contain older copies of the page, which
    are not in use."""
    content = path.read_bytes()
    last = check_file(path).last_page
    for number in [n for n in range(2, last + 1) if key in content[n * PAGE : (n + 1) * PAGE]]:
        overwrite(path, number * PAGE, bytes(PAGE))
        findings = verify_directory(path.parent).findings
        overwrite(path, number * PAGE, content[number * PAGE : (number + 1) * PAGE])
        if any(finding.kind == "page" and finding.table == table.name for finding in findings):
            return number
    raise AssertionError("no used page contains the row")


@pytest.mark.slow
def test_intact_directory_has_no_findings(data: Path) -> None:
    report = verify_directory(data)
    assert report.ok, report.lines()
    assert report.exit_code == 0
    assert report.mailboxes == workload.MAILBOXES
    assert report.rows["STATE"] == workload.MAILBOXES
    assert report.rows["MESSAGE"] > 20
    assert report.lines() == [report.summary()]


def flip_bits(data: Path, pages: Path, flips: int, seed: int) -> Counter[str]:
    """Flip one bit at a time and check the store. Returns the number of flips by outcome."""
    rng = random.Random(seed)
    used = (check_file(pages).last_page + 1) * PAGE
    original = pages.read_bytes()
    lock = (data / LOCK_FILE).read_bytes()
    outcomes: Counter[str] = Counter()
    with Checker("inspect") as checker:
        for _ in range(flips):
            offset, bit = rng.randrange(used), 1 << rng.randrange(8)
            overwrite(pages, offset, bytes([original[offset] ^ bit]))
            verified, served = (*checker.check(data, lines=2), "")[:2]
            where = f"offset {offset} bit {bit}: {verified}, {served}"
            findings = int(verified.removeprefix("verify "))
            what = served.split(" ")[0]
            if what == "served":
                wrong, corrupt, missing = map(int, served.split(" ")[1:])
                assert wrong == 0, where
                what = "damaged" if corrupt else "missing" if missing else "intact"
            assert findings or what == "intact", f"not reported: {where}"
            outcomes[what] += 1
            overwrite(pages, offset, original[offset : offset + 1])
            (data / LOCK_FILE).write_bytes(lock)
    return outcomes


@pytest.mark.slow
def test_flipped_bits_are_reported_and_not_served(data: Path, pages: Path) -> None:
    outcomes = flip_bits(data, pages, FLIPS, seed=1)
    assert outcomes["damaged"] > FLIPS // 20, "the control: some flips damaged stored messages"


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_many_flipped_bits_are_reported_and_not_served(data: Path, pages: Path) -> None:
    outcomes = flip_bits(data, pages, LONG_FLIPS, seed=2)
    assert outcomes["damaged"] > LONG_FLIPS // 20


def test_store_closes_although_a_meta_page_is_corrupt(
    data: Path, pages: Path, open_lmdb: OpenLmdb
) -> None:
    """The journal has a copy, which the next start uses."""
    store = open_lmdb(data)
    rows = store.scan(Table.MESSAGE, b"", workload.END, 1 << 30)
    overwrite(pages, META_MAGIC, bytes(4))
    store.close()
    assert rows
    assert open_lmdb(data).scan(Table.MESSAGE, b"", workload.END, 1 << 30) == rows


@pytest.mark.slow
def test_corrupt_record_is_reported_with_mailbox(
    data: Path, pages: Path, open_lmdb: OpenLmdb
) -> None:
    store = open_lmdb(data)
    [(key, value), *_] = store.scan(Table.MESSAGE, b"", workload.END, 1)
    store.close()
    mailbox, tier, msg_id = layout.unpack_message_key(key)
    content = pages.read_bytes()
    # also in unused copies of the page, which does not matter
    for match in re.finditer(re.escape(value[-10:]), content):
        overwrite(pages, match.start(), bytes(10))
    report = verify_directory(data)
    expected = f"mailbox id {mailbox} tier {tier} message {msg_id}"
    assert len(report.findings) == 1, report.lines()
    [finding] = report.findings
    assert (finding.kind, finding.table, finding.mailbox, finding.count) == (
        "record",
        "MESSAGE",
        mailbox,
        1,
    )
    assert (finding.first, finding.last) == (expected, expected)
    assert finding.address == f"box{mailbox}"
    assert report.exit_code == 1
    record = open_lmdb(data).get(Table.MESSAGE, key)
    assert record is not None
    with pytest.raises(StorageError, match="checksum"):
        records.verified_payload(key, record)


@pytest.mark.slow
def test_zeroed_page_is_reported_with_range_and_count(
    data: Path, pages: Path, open_lmdb: OpenLmdb
) -> None:
    store = open_lmdb(data)
    rows = store.scan(Table.MESSAGE, b"", workload.END, 1 << 30)
    store.close()
    small = [key for key, value in rows if len(value) < 1000]
    page = leaf_of(pages, Table.MESSAGE, small[len(small) // 2])
    overwrite(pages, page * PAGE, bytes(PAGE))
    report = verify_directory(data)
    assert {"page", "count"} <= kinds(report)
    [page_finding] = [finding for finding in report.findings if finding.kind == "page"]
    assert page_finding.detail == f"page {page}: empty"
    assert page_finding.table == "MESSAGE"
    assert page_finding.first
    assert page_finding.last
    mailbox_findings = [
        finding
        for finding in report.findings
        if finding.kind == "count" and finding.mailbox is not None
    ]
    [table_finding] = [
        finding
        for finding in report.findings
        if finding.kind == "count" and finding.mailbox is None
    ]
    assert table_finding.count == sum(finding.count for finding in mailbox_findings) > 0
    assert all(finding.address.startswith("box") for finding in mailbox_findings)


@pytest.mark.slow
def test_other_rows_are_read_after_a_corrupt_page(
    data: Path, pages: Path, open_lmdb: OpenLmdb
) -> None:
    store = open_lmdb(data)
    rows = [
        row for row in store.scan(Table.MESSAGE, b"", workload.END, 1 << 30) if len(row[1]) < 1000
    ]
    store.close()
    corrupt = rows[len(rows) // 2][0]
    overwrite(pages, leaf_of(pages, Table.MESSAGE, corrupt) * PAGE, bytes(PAGE))
    store = open_lmdb(data)
    with pytest.raises(StorageError, match="cannot be read"):
        store.get(Table.MESSAGE, corrupt)
    assert store.get(Table.STATE, corrupt[:8]) is not None


@pytest.mark.slow
def test_missing_message_is_detected_by_mailbox_count(data: Path, open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(data)
    keys = [key for key, _ in store.scan(Table.MESSAGE, *layout.mailbox_range(2), 2)]
    store.commit(_deletes(keys))  # without a change of the counts in the STATE row
    store.close()
    report = verify_directory(data)
    assert kinds(report) == {"count"}
    assert sum(finding.count for finding in report.findings) == 2
    assert {(finding.mailbox, finding.address) for finding in report.findings} == {(2, "box2")}


def _deletes(keys: list[bytes]) -> Batch:
    batch = Batch()
    for key in keys:
        batch.delete(Table.MESSAGE, key)
    return batch


@pytest.mark.slow
def test_messages_without_state_row_are_reported(data: Path, open_lmdb: OpenLmdb) -> None:
    store = open_lmdb(data)
    key = layout.pack_u64(3)
    batch = Batch()
    batch.delete(Table.STATE, key)
    store.commit(batch)
    store.close()
    [finding] = verify_directory(data).findings
    assert (finding.kind, finding.mailbox) == ("count", 3)
    store = open_lmdb(data)
    batch = Batch()
    batch.put(Table.TRASH, key, records.with_checksum(key, b""))
    store.commit(batch)
    store.close()
    assert verify_directory(data).ok


@pytest.mark.slow
def test_truncated_file_is_rejected(data: Path, pages: Path, open_lmdb: OpenLmdb) -> None:
    size = (check_file(pages).last_page + 1) * PAGE
    for length in (size - 1, size // 2, 2 * PAGE, PAGE, 100, 0):
        with pages.open("r+b") as file:
            file.truncate(length)
        with pytest.raises(StorageError, match="cut short") as failure:
            open_lmdb(data)
        assert failure.value.code == "DATA_DAMAGED"
        assert DATA_FILE in failure.value.text
        assert kinds(verify_directory(data)) == {"file"}


@pytest.mark.slow
@pytest.mark.parametrize("page", [0, 1])
@pytest.mark.parametrize(
    "corruption", [lambda page: bytes(PAGE), lambda page: random.Random(page).randbytes(PAGE)]
)
def test_corrupt_meta_page_is_rejected(
    data: Path, pages: Path, open_lmdb: OpenLmdb, page: int, corruption: Callable[[int], bytes]
) -> None:
    overwrite(pages, page * PAGE, corruption(page))
    with pytest.raises(StorageError, match=f"meta page {page}") as failure:
        open_lmdb(data)
    assert failure.value.code == "DATA_DAMAGED"
    assert [finding.kind for finding in verify_directory(data).findings] == ["file"]


def test_older_copy_of_data_file_is_rejected(data: Path, pages: Path, open_lmdb: OpenLmdb) -> None:
    old = pages.read_bytes()
    store = open_lmdb(data)
    store.commit(workload.Workload().next_batch())
    store.close()
    pages.write_bytes(old)
    with pytest.raises(StorageError, match=r"was acknowledged.*older copy.*mq9\.lock"):
        open_lmdb(data)
    (data / LOCK_FILE).unlink()  # as the error message recommends
    open_lmdb(data)


def test_missing_data_file_is_reported(data: Path, pages: Path, open_lmdb: OpenLmdb) -> None:
    pages.unlink()
    with pytest.raises(StorageError, match="is missing"):
        open_lmdb(data)


@pytest.mark.slow
def test_start_after_crash_by_corruption_is_rejected(
    data: Path, pages: Path, open_lmdb: OpenLmdb
) -> None:
    """LMDB trusts the size of a large value. A supervisor must not restart the server for ever."""
    store = open_lmdb(data)
    key, value = next(
        row for row in store.scan(Table.MESSAGE, b"", workload.END, 1 << 30) if len(row[1]) > 10_000
    )
    store.close()
    original = pages.read_bytes()
    for match in re.finditer(
        re.escape(struct.pack("=HHHH", len(value), 0, 1, len(key)) + key), original
    ):
        # 1.8 GB: far beyond the end of the file
        overwrite(pages, match.start() + 2, struct.pack("=H", 0x7000))
    (data / DAMAGED_FOLDER / "repair").mkdir(parents=True)
    # otherwise the first start finds the corruption in so small a file
    (data / DAMAGED_FOLDER / "repair" / ACCEPTED_FILE).touch()
    first = run("read_all", str(data))
    assert first.returncode == -signal.SIGBUS, (
        f"LMDB did not read beyond the end of the file: {first.stdout}"
    )
    for _ in range(2):
        again = run("read_all", str(data))
        assert again.returncode == 1
        assert "DATA_DAMAGED" in again.stdout
        assert "table MESSAGE" in again.stdout
    pages.write_bytes(original)
    assert run("read_all", str(data)).stdout == "ok\n"
    assert (data / CRASH_FILE_OLD).exists(), "the crash report is archived"
    assert (data / CRASH_FILE).read_text() == ""


@pytest.mark.slow
def test_start_after_sigbus_verifies_data(data: Path, pages: Path) -> None:
    """The crash report causes the verification."""
    (data / CRASH_FILE).write_text("Fatal Python error: Bus error\n")
    overwrite(pages, leaf_of(pages, Table.META, b"workload") * PAGE, bytes(PAGE))
    result = run("read_all", str(data))
    assert (result.returncode, "DATA_DAMAGED" in result.stdout) == (1, True)


@pytest.mark.slow
def test_store_opens_after_crash_without_corruption(
    data: Path, open_lmdb: OpenLmdb, caplog: pytest.LogCaptureFixture
) -> None:
    (data / CRASH_FILE).write_text("Fatal Python error: Segmentation fault\n")
    store = open_lmdb(data)
    assert workload.check(store) == workload.COMMITS
    assert "Segmentation fault" in caplog.text
    assert not (data / CRASH_FILE).exists()


@pytest.mark.slow
def test_start_after_death_while_opening_verifies(
    data: Path, open_lmdb: OpenLmdb, caplog: pytest.LogCaptureFixture
) -> None:
    lock = (data / LOCK_FILE).read_bytes()
    (data / LOCK_FILE).write_bytes(lock.replace(b"phase=closed", b"phase=opening"))
    open_lmdb(data).close()
    assert "verifying" in caplog.text


def test_verify_rejects_directory_in_use(data: Path, open_lmdb: OpenLmdb) -> None:
    open_lmdb(data)
    with pytest.raises(StorageError, match=r"in use by process \d+"):
        verify_directory(data)


def test_verify_rejects_other_directory(tmp_path: Path) -> None:
    for path in (tmp_path, tmp_path / "absent"):
        with pytest.raises(StorageError, match="not a data directory"):
            verify_directory(path)


@pytest.mark.slow
def test_verify_accepts_copy_of_data_file(data: Path, pages: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy"
    copy.mkdir()
    shutil.copy(pages, copy)
    assert verify_directory(copy).ok
    assert [path.name for path in copy.iterdir()] == [DATA_FILE]


@pytest.mark.slow
def test_verify_reports_pages_of_any_content(data: Path, pages: Path) -> None:
    """Pages of random bytes, of zeros, and copies of other pages: the verification fails on none of them."""
    rng = random.Random(7)
    original = pages.read_bytes()
    last = check_file(pages).last_page
    with Checker("inspect") as checker:
        for number in range(40):
            page = rng.randrange(2, last + 1)
            other = rng.randrange(2, last + 1)
            noise = (rng.randbytes(PAGE), bytes(PAGE), original[other * PAGE : (other + 1) * PAGE])[
                number % 3
            ]
            overwrite(pages, page * PAGE, noise)
            verified, served = (*checker.check(data, lines=2), "")[:2]
            assert verified.startswith("verify ")
            assert verified != "verify 0" or served in ("served 0 0 0", "")
            if served.startswith("served"):
                # Another page of the file contains valid rows, some of them old. Only the verification
                # detects that.
                assert served.split(" ")[1] == "0" or number % 3 == 2
            overwrite(pages, page * PAGE, original[page * PAGE : (page + 1) * PAGE])
            (data / LOCK_FILE).unlink()


def test_report_as_text_ends_with_summary() -> None:
    report = VerificationReport(
        Path("/data"),
        [Finding("record", "fails its checksum", "MESSAGE", 7, "box7", "a", "b", 3)],
        findings_dropped=2,
    )
    assert report.lines() == [
        "record, table MESSAGE, mailbox box7 (id 7), a to b, count 3: fails its checksum",
        "and 2 more findings",
        "3 findings: /data is damaged",
    ]
    assert report.summary().endswith("(and 2 more)")


def test_start_after_kill_does_not_verify(
    data: Path, open_lmdb: OpenLmdb, caplog: pytest.LogCaptureFixture
) -> None:
    lock = (data / LOCK_FILE).read_bytes()
    (data / LOCK_FILE).write_bytes(lock.replace(b"phase=closed", b"phase=serving"))
    store: LmdbStore = open_lmdb(data)
    assert workload.check(store) == workload.COMMITS
    assert "verifying" not in caplog.text
