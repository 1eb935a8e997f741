"""Trimming returns free pages to the disk, and never a page that anybody still needs."""

import random
import shutil
import subprocess
import sys
from contextlib import closing
from itertools import permutations

import pytest

from broker_node.storage.interface import Batch, Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.trimming import REQUEST_FILE, allocated_bytes, trim_stopped
from mq9.lmdb_format.lmdb_file import DATA_FILE
from mq9.testing.broker import InProcessBroker
from tests.cli.conftest import Cli
from tests.support.small_disk import mounted_disk

pytestmark = pytest.mark.slow

MIB = 1 << 20
READER = """
import lmdb, sys
env = lmdb.open(sys.argv[1], readonly=True, max_dbs=64)
txn = env.begin(env.open_db(b"MESSAGE", create=False))
before = list(txn.cursor())
print(flush=True)
sys.stdin.read()
assert before and list(txn.cursor()) == before
"""


class Queue:
    """A store with small and large rows, and a model of them."""

    def __init__(self, directory):
        self.directory = directory
        self.rows = {}
        self._random = random.Random(1)
        self._count = 0
        self.open()

    def open(self):
        self.store = LmdbStore(self.directory, reserve_bytes=8 * MIB, ballast_bytes=2 * MIB)

    def close(self):
        self.store.close()

    def put(self, count):
        for _ in range(count):
            self._count += 1
            key, batch = self._count.to_bytes(8), Batch()
            value = self._random.randbytes(100_000 if self._count % 2 else 1500)
            batch.put(Table.MESSAGE, key, value)
            self.store.commit(batch)
            self.rows[key] = value

    def delete(self, count):
        for key in list(self.rows)[:count]:
            batch = Batch()
            batch.delete(Table.MESSAGE, key)
            self.store.commit(batch)
            self.store.flush()  # Many transactions make a free list with several levels.
            del self.rows[key]

    def tick(self):
        self.store.commit(Batch())
        self.store.commit(Batch())

    def trim(self):
        request = self.directory / REQUEST_FILE
        request.touch()
        while request.exists():
            self.tick()

    @property
    def mebibytes(self):
        return allocated_bytes(self.directory / DATA_FILE) / MIB

    def fill_disk(self):
        filler = self.directory.with_name("filler")
        with filler.open("ab") as file:
            file.write(bytes(shutil.disk_usage(self.directory).free))


def rows_of(store):
    return dict(store.scan(Table.MESSAGE, b"\0", b"\xff", 1 << 20))


@pytest.fixture
def queue(tmp_path):
    """It has 40 MB of rows."""
    with mounted_disk(tmp_path / "disk", "90m") as disk, closing(Queue(disk / "data")) as queue:
        queue.put(800)
        queue.tick()
        yield queue


@pytest.mark.parametrize("is_running", [True, False])
def test_file_on_a_full_disk_shrinks_and_stays_small(queue, is_running):
    queue.delete(700)
    queue.fill_disk()
    if is_running:
        queue.trim()
    else:
        queue.close()
        assert (
            Cli(None).ok("trim", str(queue.directory), "--json").json["returned_bytes"] > 30 * MIB
        )
        queue.open()
    assert queue.mebibytes < 11
    assert queue.store.stat().reusable_bytes < 6 * MIB, "holes are no room in the file"
    for _ in range(50):
        queue.put(20)
        queue.delete(20)
        queue.tick()
    assert queue.mebibytes < 16
    assert rows_of(queue.store) == queue.rows


def test_trimmed_store_deletes_on_a_disk_without_a_free_byte(queue):
    queue.delete(400)
    queue.trim()
    queue.fill_disk()
    assert not queue.store.stat().writable
    for _ in range(30):
        queue.delete(10)
        queue.tick()
    assert queue.store.stat().writable
    for _ in range(10):
        queue.put(2)
        queue.tick()
    assert rows_of(queue.store) == queue.rows


def test_crash_between_any_steps_of_trimming_loses_nothing(queue, tmp_path):
    """A recovery returns to the checkpoint, so it needs pages that the file lists as free."""
    for number in range(8):
        if number == 4:
            # Deleted pages become free only with a checkpoint, which runs on a thread. A request
            # waits for one; `trim_to` does not.
            queue.trim()
            assert queue.mebibytes < 38
        queue.delete(37)
        queue.put(3)
        queue.store.trimmer.trim_to(0)
        # In this process, closing a copied lock file would end the locks of LMDB.
        subprocess.run(["cp", "-r", queue.directory, tmp_path / "crashed"], check=True)
        if number % 2:
            trim_stopped(tmp_path / "crashed")
        with closing(LmdbStore(tmp_path / "crashed")) as recovered:
            assert rows_of(recovered) == queue.rows
        shutil.rmtree(tmp_path / "crashed")


def test_pages_of_a_running_backup_stay(queue):
    command = [sys.executable, "-c", READER, queue.directory]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as reader:
        assert reader.stdout
        reader.stdout.readline()
        queue.delete(400)
        queue.trim()
    assert reader.returncode == 0
    queue.tick()
    queue.trim()
    assert queue.mebibytes < 26


def test_command_refuses_a_directory_without_a_broker(tmp_path):
    assert "not the data directory of a broker" in Cli(None)("trim", str(tmp_path)).err
    assert not list(tmp_path.iterdir())


class Workers:
    """Two brokers on one disk, which exchange their reports as worker processes do."""

    def __init__(self, disk):
        settings = {"reuse_port": True, "disk_reserve": 8 * MIB, "embedding": "none"}
        self.hosts = {name: InProcessBroker(disk / name, **settings) for name in ("old", "new")}
        self.clients = {name: host.client() for name, host in self.hosts.items()}
        for client in self.clients.values():
            client.command("MAILBOX.CREATE", {"name": "box"})

    def close(self):
        for host in self.hosts.values():
            host.close()

    def send(self, name, megabytes, *, with_ack):
        """Return the codes of the errors."""
        client, codes = self.clients[name], set()
        for _ in range(2 * megabytes):
            codes.add(client.send("box", bytes(500_000)).get("code"))
            if with_ack:
                (message,) = client.command("MSG.FETCH.box", {"group_name": "g"})["messages"]
                client.command("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"]})
            for host, other in permutations(self.hosts.values()):
                host.broker.disk.peers = {"other": other.broker.disk.report}
                host.advance(0.5)
        return codes - {None}

    def megabytes(self, name):
        return self.clients[name].command("MAILBOX.INFO.box")["bytes"] / 1e6


def test_history_of_a_worker_yields_only_to_a_backlog(tmp_path):
    with mounted_disk(tmp_path / "disk", "100m") as disk, closing(Workers(disk)) as workers:
        assert not workers.send("old", 50, with_ack=True)
        assert workers.megabytes("old") > 30
        assert not workers.send("new", 50, with_ack=True)
        # About 20 MB stay, depending on the speed of trimming. Yielding to history leaves nothing.
        assert workers.megabytes("old") > 10
        assert not workers.send("new", 55, with_ack=False)
        assert workers.send("new", 35, with_ack=False) == {"STORAGE_FULL"}
