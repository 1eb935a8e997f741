"""A broker with corrupt files repairs itself if other brokers have replicas of its slots, and otherwise does not start."""

import asyncio
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

import mq9
from broker_node.cluster.membership.self_repair import _build, repair
from broker_node.storage.interface import Batch, Table
from broker_node.storage.journal import JOURNAL_FILE
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import with_checksum
from broker_node.storage.repair import corrupt_folders
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.limits import CHECKED_BYTES_MAX, DAMAGED_FOLDERS_MAX
from mq9.common.config.settings import Settings
from mq9.errors import StorageError, error
from mq9.lmdb_format.lmdb_file import DATA_FILE, check_file
from mq9.lmdb_format.pages import PageReader
from tests.cluster.processes import Cluster
from tests.cluster.replicas import wait_until_equal
from tests.storage.corruption import flip_text, overwrite
from tests.support.small_disk import mounted_disk

CORRUPTION_ERRORS = error("DATA_DAMAGED", reason="data.mdb is cut short")


def lose_data_file(directory: Path, *slots: meta.Slot) -> None:
    LmdbStore(directory, ballast_bytes=0).close()
    os.truncate(directory / DATA_FILE, 100)
    repair(directory, list(slots), "a", CORRUPTION_ERRORS, may_keep_data=True)


def test_only_replica_is_not_touched(tmp_path: Path) -> None:
    with pytest.raises(StorageError, match="cut short"):
        lose_data_file(
            tmp_path,
            meta.Slot(replicas="ab", isr="b"),
            meta.Slot(replicas="a", adding="b", isr="a"),
        )
    assert not corrupt_folders(tmp_path)
    assert (tmp_path / DATA_FILE).exists()


@pytest.mark.slow
def test_old_corrupt_files_are_deleted_if_others_have_everything(tmp_path: Path) -> None:
    for _ in range(DAMAGED_FOLDERS_MAX + 1):
        lose_data_file(tmp_path, meta.Slot(replicas="abc", isr="bc"))
    assert [(folder / DATA_FILE).stat().st_size for folder in corrupt_folders(tmp_path)] == [
        100
    ] * DAMAGED_FOLDERS_MAX


@pytest.mark.slow
def test_last_copy_is_never_deleted(tmp_path: Path) -> None:
    slot = meta.Slot(replicas="abc", isr="a")
    for _ in range(2 * DAMAGED_FOLDERS_MAX):
        lose_data_file(tmp_path, slot)
    with pytest.raises(StorageError, match="last copy"):
        lose_data_file(tmp_path, slot)
    assert len(corrupt_folders(tmp_path)) == 2 * DAMAGED_FOLDERS_MAX


def test_member_does_not_open_a_large_file_with_a_lost_page(tmp_path: Path) -> None:
    store, batch = LmdbStore(tmp_path, ballast_bytes=0, reserve_bytes=0), Batch()
    batch.put(Table.DEDUP, b"id", with_checksum(b"id", b""))
    for number in range(4):
        batch.put(Table.MESSAGE, b"%d" % number, bytes(CHECKED_BYTES_MAX // 4))
        store.commit(batch)
        batch = Batch()
    store.close()
    path = tmp_path / DATA_FILE
    with closing(PageReader(path, check_file(path))) as reader:
        page = reader.tables(print)[Table.DEDUP.name.encode()].root
    overwrite(path, page * 4096, bytes(4096))
    assert check_file(path).last_page * 4096 > CHECKED_BYTES_MAX
    with pytest.raises(StorageError, match=f"page {page}: empty"):
        _build(Settings(data_dir=str(tmp_path)), lambda _: pytest.fail("the broker has started"))


async def send(cluster: Cluster, box: str) -> None:
    async with mq9.connect(cluster.brokers["b0"].url, timeout_s=60) as client:
        await client.mailbox_create(box)
        for number in range(20):
            await client.send(box, f"{box} {number:02}")


async def corrupt_running_broker(cluster: Cluster) -> None:
    """The broker ends when LMDB cannot write, and its next start does not fail in the same way."""
    broker = cluster.brokers["b1"]
    path = broker.data_dir / DATA_FILE
    cluster.pause("b1")
    overwrite(path, 2 * 4096, bytes((check_file(path).last_page - 1) * 4096))
    cluster.resume("b1")
    await send(cluster, "pages")
    assert await asyncio.to_thread(broker.process.wait) != 0
    await asyncio.to_thread(broker.start)
    await cluster.settled()


@pytest.mark.slow
@pytest.mark.anyio
async def test_replica_repairs_its_files(tmp_path: Path) -> None:
    corruptions: dict[str, tuple[Callable[[Path], object], str]] = {
        "journal": (
            lambda data: flip_text(data / JOURNAL_FILE, b"journal 05"),
            "the commits before the damage",
        ),
        "data": (lambda data: os.truncate(data / DATA_FILE, 3 * 4096), "an empty disk"),
    }
    async with Cluster(tmp_path, metas=1, meta_settings={"slots": 4}) as cluster:
        broker = cluster.brokers["b1"]
        for box, (corrupt, state) in corruptions.items():
            await send(cluster, box)
            cluster.kill("b1")
            corrupt(broker.data_dir)
            await asyncio.to_thread(broker.start)
            assert f"continues with {state}" in broker.log
            await cluster.settled()
        await corrupt_running_broker(cluster)
        # only then do the data files have all commits
        assert cluster.stop_brokers() == dict.fromkeys(cluster.names, 0)
        await asyncio.to_thread(cluster.start, *cluster.names)
        await cluster.settled()
        await wait_until_equal(cluster)
        assert len(corrupt_folders(broker.data_dir)) == DAMAGED_FOLDERS_MAX


@pytest.mark.slow
@pytest.mark.anyio
async def test_broker_without_other_replicas_does_not_start(tmp_path: Path) -> None:
    settings = {"replication_factor": 1, "min_in_sync": 1, "slots": 4}
    async with Cluster(tmp_path, metas=1, brokers=1, meta_settings=settings) as cluster:
        broker = cluster.brokers["b0"]
        await send(cluster, "orders")
        cluster.kill("b0")
        flip_text(broker.data_dir / JOURNAL_FILE, b"orders 05")
        failure = await asyncio.to_thread(broker.start_error)
        assert "mailbox orders loses the messages 6 to 20" in failure.log
        assert not corrupt_folders(broker.data_dir)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("in_sync", "leader", "is_kept"), [("bc", "b", False), ("a", "", True), ("abc", "", True)]
)
def test_large_corrupt_file_gives_way_to_its_repair(tmp_path, in_sync, leader, is_kept):
    with mounted_disk(tmp_path / "disk", "8m") as disk:
        (disk / DATA_FILE).write_bytes(bytes(5 << 20))
        slot = meta.Slot(replicas="abc", isr=in_sync, primary=leader)
        repair(disk, [slot], "a", CORRUPTION_ERRORS, may_keep_data=False)
        assert (corrupt_folders(disk)[0] / DATA_FILE).exists() == is_kept
