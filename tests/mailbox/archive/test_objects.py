"""The archive in an S3-compatible store that saves what it receives, forgets, refuses, and stops to reply."""

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from broker_node.storage.interface import Table
from broker_node.storage.s3_archive import S3Objects
from mq9.common.config.limits import ARCHIVE_CONTENT_BYTES_MAX
from mq9.errors import Mq9Error
from mq9.testing.clock import ManualClock, ManualLoop
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.support.awkward_s3 import CUT, HANG, AwkwardStore, awkward_store
from tests.support.s3 import BUCKET

URL = f"s3://{BUCKET}/größe 1+1"  # every character of a prefix must arrive
NAME = URL.removeprefix("s3://")
DATA = bytes(range(256))


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AwkwardStore]:
    with awkward_store(tmp_path) as (store, variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield store


class Objects:
    """`S3Objects` whose methods wait for their results."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.loop = ManualLoop(self.clock)
        self.s3 = S3Objects(URL, self.clock, self.loop.call_soon_threadsafe)

    def close(self) -> None:
        self.s3.close()
        for thread in threading.enumerate():
            if thread.name.startswith("mq9-archive"):
                thread.join()

    def _wait(self, results: list[Any]) -> Any:
        self.loop.run_until(lambda: bool(results))
        return results[0]

    def write(self, name: str, data: bytes = DATA) -> Mq9Error | None:
        failures: list[Mq9Error | None] = []
        self.s3.write(f"{URL}/{name}", data, failures.append)
        failure: Mq9Error | None = self._wait(failures)
        return failure

    def read(self, name: str, size: int = len(DATA)) -> bytes:
        results: list[tuple[Mq9Error | None, bytes]] = []
        self.s3.read(f"{URL}/{name}", size, lambda failure, data: results.append((failure, data)))
        failure, data = self._wait(results)
        if failure is not None:
            raise failure
        return bytes(data)

    def delete(self, *names: str) -> tuple[set[str], set[str]]:
        """The names that are deleted, and those that the store refuses to delete."""
        results: list[tuple[set[str], set[str]]] = []
        self.s3.delete([f"{URL}/{name}" for name in names], lambda *result: results.append(result))
        deleted, refused = self._wait(results)
        return {url.rpartition("/")[2] for url in deleted}, {
            url.rpartition("/")[2] for url in refused
        }


@pytest.fixture
def objects(store: AwkwardStore) -> Iterator[Objects]:
    objects = Objects()
    yield objects
    objects.close()


def test_store_gets_the_content_without_chunks(store: AwkwardStore, objects: Objects) -> None:
    assert objects.write("a") is None
    assert store.objects == {f"{NAME}/a": DATA}
    assert objects.read("a") == DATA


def test_largest_block_is_stored_and_read(objects: Objects) -> None:
    data = DATA * (ARCHIVE_CONTENT_BYTES_MAX // len(DATA))
    assert objects.write("a", data) is None
    assert objects.read("a", len(data)) == data


def test_object_with_the_chunks_of_earlier_releases_is_read(
    store: AwkwardStore, objects: Objects
) -> None:
    store.objects[f"{NAME}/a"] = (
        b"80\r\n%b\r\n80\r\n%b\r\n0\r\nx-amz-checksum-crc32:KQWM9A==\r\n\r\n"
        % (DATA[:128], DATA[128:])
    )
    assert objects.read("a") == DATA


@pytest.mark.slow
def test_upload_fails_if_the_store_returns_other_content(
    store: AwkwardStore, objects: Objects
) -> None:
    store.changes_content = True
    failure = objects.write("a")
    assert failure is not None
    assert "other content" in objects.s3.problem
    store.changes_content = False
    assert objects.write("a") is None
    assert not objects.s3.problem


@pytest.mark.parametrize("may_list", [True, False])
def test_upload_waits_until_the_object_is_visible(
    store: AwkwardStore, objects: Objects, *, may_list: bool
) -> None:
    store.may_list = may_list
    store.hidden_reads = 2
    assert objects.write("a") is None


def test_deletion_continues_after_missing_and_locked_objects(
    store: AwkwardStore, objects: Objects
) -> None:
    store.objects = {f"{NAME}/a": DATA, f"{NAME}/b": DATA}
    assert objects.delete("missing", "a") == ({"missing", "a"}, set())
    store.has_object_lock = True
    assert objects.delete("b", "c") == (set(), {"b", "c"})
    assert objects.s3.is_ready(), "a refused deletion does not delay uploads"
    assert objects.write("c") is None, "with a checksum, which the lock requires"
    store.fail("DELETE", 503, "SlowDown", times=2)
    assert objects.delete("b") == (set(), set()), "is tried again"
    assert not objects.s3.is_ready()


def test_missing_object_is_not_an_outage(store: AwkwardStore, objects: Objects) -> None:
    """But without the permission to list, it cannot be told from a missing permission."""
    assert objects.read("missing") == b""
    assert not objects.s3.problem
    store.may_list = False
    with pytest.raises(Mq9Error, match="cannot be reached"):
        objects.read("missing")
    assert f"{URL}/missing is forbidden, or it does not exist" in objects.s3.problem


def test_new_credentials_in_the_file_are_used(
    store: AwkwardStore, objects: Objects, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "credentials"
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    file.write_text("[default]\naws_access_key_id = old\naws_secret_access_key = x\n")
    store.access_keys = {"old"}
    assert objects.write("a") is None
    store.access_keys = {"new"}
    file.write_text("[default]\naws_access_key_id = new\naws_secret_access_key = x\n")
    objects.clock.advance(60)
    assert objects.write("b") is None


def test_deletion_with_an_expired_key_is_not_refused(store: AwkwardStore, objects: Objects) -> None:
    store.objects = {f"{NAME}/a": DATA}
    keys, store.access_keys = store.access_keys, set()
    assert objects.delete("a") == (set(), set())
    assert "InvalidAccessKeyId" in objects.s3.problem
    store.access_keys = keys
    assert objects.delete("a") == ({"a"}, set())


@pytest.mark.slow  # 20 s, but no processor time
def test_request_ends_when_the_store_stops_to_reply(store: AwkwardStore, objects: Objects) -> None:
    store.objects = {f"{NAME}/a": DATA}
    store.fail("GET", CUT)
    with pytest.raises(Mq9Error, match="cannot be reached"):
        objects.read("a")
    store.fail("GET", HANG, times=2)
    with pytest.raises(Mq9Error, match="cannot be reached"):
        objects.read("a")
    assert objects.read("a") == DATA


def test_broker_archives_reads_and_deletes(store: AwkwardStore) -> None:
    """An object is already missing when its mailbox was removed. The broker still forgets all of them."""
    broker = ArchivingBroker(archive=URL)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
    for _ in range(6):
        client.send("box", b"m")
    broker.upload()
    assert len(store.objects) == 3
    reply = broker.call(client, "MSG.QUERY.box")
    assert [message["payload"] for message in reply["messages"]] == ["m"] * 6
    del store.objects[min(store.objects)]
    client.command("MAILBOX.REMOVE.box")
    broker.advance(1)
    broker.clock.advance(7 * 86_400)
    broker.advance(6)
    broker.loop.run_until(lambda: not broker.broker.store.keys(Table.ARCHIVE, b"", b"\xff" * 64, 1))
    assert not store.objects
    broker.close()
