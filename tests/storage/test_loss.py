"""Whatever happens to the files of a crashed store, it opens with all acknowledged commits, or reports the loss."""

import random
import shutil
from collections import Counter
from collections.abc import Callable, Container, Iterable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest

from broker_node.storage import layout, records
from broker_node.storage.directory import ACKNOWLEDGED_FILE, LOCK_FILE
from broker_node.storage.findings import Finding
from broker_node.storage.interface import Table
from broker_node.storage.journal import JOURNAL_FILE, Journal, JournalFile
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.loss import examine
from broker_node.storage.repair import accept_loss, corrupt_folders
from broker_node.storage.verify import verify_directory
from broker_node.storage.verify_child import check_directory
from mq9.common.config.limits import LOST_IDS_MAX
from mq9.errors import StorageError
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from mq9.lmdb_format.pages import PageReader
from tests.storage import workload
from tests.storage.conftest import OpenLmdb
from tests.storage.copies import copy_data
from tests.storage.corruption import flip, overwrite

COMMITS = 30
PAGE = 4096
HEADERS = (0, 512, 2048)


class Files(NamedTuple):
    """The directory after `kill -9`, and copies of it: before some commits, and after a clean end."""

    crashed: Path
    earlier: list[Path]
    closed: Path


class SmallJournal(Journal):
    """It has many checkpoints, and old records behind the new ones."""

    ring_bytes_max = 150_000


class SmallStore(LmdbStore):
    journal_type = SmallJournal
    recent_bytes_max = 20_000


def make_files(kind: type[LmdbStore], root: Path, copied: Container[int]) -> Files:
    run, store, earlier = (
        workload.Workload(),
        kind(root / "source", ballast_bytes=64 * 1024, reserve_bytes=0),
        [],
    )
    for number in range(COMMITS):
        if number in copied:
            earlier.append(Path(shutil.copytree(store.directory, root / f"after-{number}")))
        store.commit(run.next_batch())
    crashed = Path(shutil.copytree(store.directory, root / "crashed"))
    store.close()
    return Files(crashed, earlier, store.directory)


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return make_files(LmdbStore, tmp_path, (0, COMMITS - 1))


def start_of(directory: Path, commit: int) -> int:
    """Where the record of a commit begins in the journal."""
    [record] = [record for record in examine(directory).records if record.number == commit]
    return (directory / JOURNAL_FILE).read_bytes().index(record.content) - 8


def lose_power(files: Files) -> None:
    """What the store has not synced is as old as it can be."""
    for name in (LOCK_FILE, ACKNOWLEDGED_FILE):
        shutil.copy(files.earlier[0] / name, files.crashed)


def content_of(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize("offset", [0, 5, 12, 200], ids="byte {}".format)
@pytest.mark.parametrize("commit", [1, COMMITS])
def test_changed_bit_in_record_is_reported(
    files: Files, open_lmdb: OpenLmdb, commit: int, offset: int
) -> None:
    flip(files.crashed / JOURNAL_FILE, start_of(files.crashed, commit) + offset)
    before = content_of(files.crashed)
    lost = (
        f"commit {commit} is lost"
        if commit == COMMITS
        else f"commits {commit} to {COMMITS} are lost"
    )
    with pytest.raises(
        StorageError, match=rf"damaged data: .*{lost}.*`mq9 repair {files.crashed} --lose-data`"
    ):
        open_lmdb(files.crashed)
    assert content_of(files.crashed) == before


@pytest.mark.slow
def test_start_verify_and_backup_name_the_lost_messages(
    files: Files, open_lmdb: OpenLmdb, tmp_path: Path
) -> None:
    run = workload.Workload()
    batches = [run.next_batch() for _ in range(COMMITS)]
    puts = [
        key for batch in batches[9:] for key, value in batch.tables[Table.MESSAGE].items() if value
    ]
    ids = [msg_id for mailbox, _, msg_id in map(layout.unpack_message_key, puts) if mailbox == 2]
    flip(files.crashed / JOURNAL_FILE, start_of(files.crashed, 10) + 5)
    lost = f"the messages {min(ids)} to {max(ids)}"
    for action in (open_lmdb, lambda directory: copy_data(directory, tmp_path / "backup")):
        with pytest.raises(StorageError, match=f"mailbox box2 loses {lost};"):
            action(files.crashed)
    assert f"loss, mailbox box2 (id 2): {lost}" in verify_directory(files.crashed).lines()


@pytest.mark.parametrize("size", [1, 30_000])
def test_later_records_show_corruption_after_power_failure(
    files: Files, open_lmdb: OpenLmdb, size: int
) -> None:
    overwrite(files.crashed / JOURNAL_FILE, start_of(files.crashed, 10), b"\xff" * size)
    lose_power(files)
    with pytest.raises(StorageError, match=f"commits 10 to {COMMITS} are lost"):
        open_lmdb(files.crashed)


def test_short_journal_is_corruption_after_power_failure(files: Files, open_lmdb: OpenLmdb) -> None:
    end = start_of(files.crashed, 10)
    with (files.crashed / JOURNAL_FILE).open("r+b") as file:
        file.truncate(end)
    lose_power(files)
    with pytest.raises(StorageError, match="commits from 10 on may be lost"):
        open_lmdb(files.crashed)


def test_incomplete_last_write_is_not_corruption(files: Files, open_lmdb: OpenLmdb) -> None:
    overwrite(files.crashed / JOURNAL_FILE, start_of(files.crashed, COMMITS) + 100, bytes(512))
    for name in (LOCK_FILE, ACKNOWLEDGED_FILE):
        shutil.copy(files.earlier[-1] / name, files.crashed)
    store = open_lmdb(files.crashed)
    assert (workload.check(store), store.may_lack_commits) == (COMMITS - 1, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    "corrupt",
    [Path.unlink, lambda path: path.write_bytes(b""), lambda path: overwrite(path, 0, bytes(PAGE))],
)
def test_journal_is_needed_only_after_crash(
    files: Files, open_lmdb: OpenLmdb, corrupt: Callable[[Path], None]
) -> None:
    for directory in (files.crashed, files.closed):
        corrupt(directory / JOURNAL_FILE)
    lose_power(files)
    with pytest.raises(StorageError, match="missing or empty"):
        open_lmdb(files.crashed)
    assert verify_directory(files.closed).ok
    assert workload.check(open_lmdb(files.closed)) == COMMITS


@pytest.mark.parametrize("header", HEADERS)
def test_one_corrupt_header_loses_nothing(files: Files, open_lmdb: OpenLmdb, header: int) -> None:
    for directory in (files.crashed, files.closed):
        flip(directory / JOURNAL_FILE, header + 20)
        assert workload.check(open_lmdb(directory)) == COMMITS


def test_corrupt_lock_file_loses_nothing(files: Files, open_lmdb: OpenLmdb) -> None:
    lock = files.crashed / LOCK_FILE
    lock.write_bytes(lock.read_bytes().replace(b"txn=", b"txn=9"))
    flip(files.crashed / ACKNOWLEDGED_FILE, 2)
    assert workload.check(open_lmdb(files.crashed)) == COMMITS


def test_record_of_older_release_is_followed_by_its_length(files: Files) -> None:
    """Its journal has no numbers that a search can find."""
    checkpoint = examine(files.crashed).checkpoint
    assert checkpoint is not None
    assert not JournalFile(files.crashed).records_after(checkpoint)[1]
    flip(files.crashed / JOURNAL_FILE, start_of(files.crashed, 10) + 200)
    kept, ends_early = JournalFile(files.crashed).records_after(checkpoint)
    assert (len(kept), ends_early) == (9, True)


# --- Accepting the loss -------------------------------------------------------------------------------------------------


def all_mailboxes(definitions: Iterable[bytes]) -> range:
    return range(workload.MAILBOXES)


def last_id(store: LmdbStore, mailbox: int) -> int:
    key = layout.pack_u64(mailbox)
    return records.unpack_state(key, store.get(Table.STATE, key) or b"").last_id


@pytest.mark.slow
def test_replica_keeps_the_commits_before_the_corruption(files: Files, open_lmdb: OpenLmdb) -> None:
    flip(files.crashed / JOURNAL_FILE, start_of(files.crashed, 10) + 200)
    journal = (files.crashed / JOURNAL_FILE).read_bytes()
    _, folder = accept_loss(files.crashed, None)
    assert folder is not None
    assert (folder / JOURNAL_FILE).read_bytes() == journal
    assert verify_directory(files.crashed).ok
    for may_lack_commits in (True, False):
        store = open_lmdb(files.crashed)
        assert (workload.check(store), store.may_lack_commits) == (9, may_lack_commits)
        store.close()


@pytest.mark.slow
def test_lost_ids_are_skipped(files: Files, open_lmdb: OpenLmdb) -> None:
    flip(files.crashed / JOURNAL_FILE, start_of(files.crashed, 10) + 200)
    accept_loss(files.crashed, all_mailboxes)
    assert verify_directory(files.crashed).ok
    repaired, intact = open_lmdb(files.crashed), open_lmdb(files.closed)
    for mailbox in range(workload.MAILBOXES):
        assert last_id(repaired, mailbox) == last_id(intact, mailbox) + LOST_IDS_MAX


@pytest.mark.slow
def test_server_refuses_lost_page_until_it_is_accepted(files: Files, open_lmdb: OpenLmdb) -> None:
    path = files.closed / DATA_FILE
    with closing(PageReader(path, check_file(path))) as reader:
        page = reader.tables(print)[Table.DEDUP.name.encode()].root
    overwrite(path, page * PAGE, bytes(PAGE))
    with pytest.raises(StorageError, match=f"table DEDUP.*page {page}: empty"):
        open_lmdb(files.closed, crash_marker=True)
    with pytest.raises(StorageError, match="cannot be repaired"):
        accept_loss(files.closed, None, tolerated=("record",))
    accept_loss(files.closed, all_mailboxes)
    for _ in range(2):
        store = open_lmdb(files.closed, crash_marker=True)
        assert workload.number_of(store) == COMMITS
        store.close()


@pytest.mark.slow
def test_intact_directory_is_not_repaired(files: Files, open_lmdb: OpenLmdb) -> None:
    assert accept_loss(files.crashed, all_mailboxes).folder is None
    assert not corrupt_folders(files.crashed)
    assert workload.check(open_lmdb(files.crashed)) == COMMITS


# --- All kinds of corruption --------------------------------------------------------------------------------------------


def corrupt_file(rng: random.Random, path: Path, earlier: Path) -> str:
    """Corrupt a file in one way, and return its name. `earlier` is an older copy."""
    content, old = path.read_bytes(), earlier.read_bytes()
    used = (
        (check_file(path).last_page + 1) * PAGE
        if path.name == DATA_FILE
        else len(content.rstrip(b"\0")) or 1
    )
    size = PAGE if path.name == DATA_FILE else rng.choice((512, PAGE))
    at, other = (rng.randrange(min(used, rng.choice((used, used, used, PAGE)))) for _ in range(2))
    block, other_block = at - at % size, other - other % size
    ways: dict[str, Callable[[], object]] = {
        "bit": lambda: flip(path, at, rng.randrange(8)),
        "zeros": lambda: overwrite(path, block, bytes(size)),
        "noise": lambda: overwrite(path, block, rng.randbytes(size)),
        "misplaced write": lambda: overwrite(
            path, block, content[other_block : other_block + size]
        ),
        "lost write": lambda: overwrite(path, block, old[block : block + size].ljust(size, b"\0")),
        "cut short": lambda: path.write_bytes(content[:at]),
        "empty": lambda: path.write_bytes(b""),
        "missing": path.unlink,
        "older copy": lambda: path.write_bytes(old),
    }
    way = rng.choice(list(ways))
    ways[way]()
    return way


def outcome_of(directory: Path, commits: int, open_lmdb: OpenLmdb) -> str:
    """Fails for a silent loss."""
    findings: list[Finding] = []
    check_directory(directory, findings.append)
    if any(finding.kind == "loss" or finding.is_in_tree for finding in findings):
        with pytest.raises(StorageError, match="damaged data"):
            open_lmdb(directory, crash_marker=True)
        return "refused"
    if findings:
        # a server warns, and returns an error to each request that reads one of them
        return "damaged rows"
    try:
        store = open_lmdb(directory, crash_marker=True)
    except StorageError:
        # after a crash, LMDB's list of free pages can be checked only when a start has restored the
        # checkpoint
        assert {finding.kind for finding in verify_directory(directory).findings} == {"structure"}
        return "refused"
    assert workload.check(store) == commits
    store.close()
    return "whole"


@pytest.mark.slow
@pytest.mark.parametrize(
    "rounds", [60, pytest.param(10_000, marks=[pytest.mark.long, pytest.mark.timeout(3600)])]
)
def test_no_corruption_of_one_file_is_silent(
    open_lmdb: OpenLmdb, tmp_path: Path, rounds: int
) -> None:
    files = make_files(SmallStore, tmp_path, range(COMMITS))
    copy, outcomes = tmp_path / "copy", Counter[str]()
    for seed in range(rounds):
        rng = random.Random(seed)
        commits = rng.randrange(2, COMMITS + 2)
        source = [*files.earlier, files.crashed, files.closed][commits]
        commits = min(commits, COMMITS)
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(source, copy)
        name = rng.choice(
            (
                JOURNAL_FILE,
                JOURNAL_FILE,
                JOURNAL_FILE,
                DATA_FILE,
                DATA_FILE,
                LOCK_FILE,
                ACKNOWLEDGED_FILE,
                "lock.mdb",
            )
        )
        way = corrupt_file(rng, copy / name, files.earlier[rng.randrange(commits)] / name)
        print(seed, name, way)  # noqa: T201  # pytest shows it after a failure
        outcome = outcome_of(copy, commits, open_lmdb)
        assert (
            outcome == "whole"
            or name == DATA_FILE
            or (name == JOURNAL_FILE and source != files.closed)
        )
        assert outcome != "damaged rows" or name == DATA_FILE
        outcomes[outcome] += 1
    assert min(outcomes["whole"], outcomes["refused"]) > rounds // 5, outcomes
