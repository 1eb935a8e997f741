"""Backups in S3 above the thresholds of boto3 and of S3, and with a store that stalls."""

import random
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from broker_node.storage.backup import BrokerCopier, S3Target, back_up, restore
from broker_node.storage.findings import Finding
from broker_node.storage.held_data import HeldData
from broker_node.storage.interface import Table
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.records import with_checksum
from broker_node.storage.s3_transfers import Bucket
from broker_node.storage.verify_child import check_directory
from mq9.common.files.backups import MANIFEST, File
from mq9.common.net.s3_client import S3Client
from mq9.errors import Mq9Error
from tests.storage.conftest import OpenLmdb, batch_of
from tests.support.awkward_s3 import BREAK, CUT, HANG, LIST_PAGE, PASS, AwkwardStore, awkward_store
from tests.support.s3 import BUCKET

pytestmark = pytest.mark.slow

URL = f"s3://{BUCKET}/daily"
PART_BYTES = 8 << 20


@pytest.fixture
def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AwkwardStore]:
    with awkward_store(tmp_path / "store") as (started, variables):
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        yield started


def _content(size: int) -> bytes:
    """Return bytes in which no two parts are equal, because their period is a prime."""
    period = random.Random(1).randbytes(65_537)
    return (period * (size // len(period) + 1))[:size]


def _back_up(**files: bytes) -> None:
    def copy(folder: Path) -> int:
        for name, content in files.items():
            (folder / name).write_bytes(content)
        return 0

    back_up(URL, copy)


@pytest.mark.usefixtures("store")
def test_files_of_each_size_are_restored(tmp_path: Path) -> None:
    """boto3 uses parts from 8 MiB on, and has a window of ten parts."""
    files = {"empty": b"", "one": _content(PART_BYTES), "many": _content(11 * PART_BYTES + 1)}
    _back_up(**files)
    restore(URL, tmp_path / "restored")
    restored = (tmp_path / "restored").iterdir()
    assert {path.name for path in restored if path.read_bytes() == files[path.name]} == set(files)


@pytest.mark.parametrize("parts_max", [1000, 10_000])
def test_parts_of_100_gib_fit_the_store(store: AwkwardStore, parts_max: int) -> None:
    size, store.parts_max = 100 << 30, parts_max
    parts = size / Bucket(BUCKET, 60).part_bytes("data", size)
    assert parts_max / 2 < parts <= parts_max
    assert (store.objects, store.parts) == ({}, {})


@pytest.mark.parametrize(("method", "status"), [("PUT", 503), ("POST", 502), ("GET", 429)])
def test_backup_outlasts_an_outage(store: AwkwardStore, method: str, status: int) -> None:
    store.fail(method, status, times=5)  # No version of boto3 makes a sixth attempt by default.
    _back_up(data=_content(PART_BYTES + 1))
    assert f"{BUCKET}/daily/{MANIFEST}" in store.objects


def test_wrong_key_fails_at_once(store: AwkwardStore) -> None:
    store.access_keys = set()
    with pytest.raises(Mq9Error, match="InvalidAccessKeyId"):
        _back_up(data=b"monday")
    assert len(store.requests) == 1


def test_upload_continues_with_a_renewed_key(
    store: AwkwardStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def rotate(key: str) -> None:
        file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = x\n")
        store.access_keys = {key}

    file = tmp_path / "credentials"
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    rotate("old")
    with closing(Bucket(BUCKET, 60).begin_upload("data", 0)) as upload:
        upload.write(_content(PART_BYTES + 1))
        rotate("renewed")
        upload.finish(b"")
    assert len(store.objects[f"{BUCKET}/data"]) == PART_BYTES + 1


def test_all_pages_of_a_listing_are_read(store: AwkwardStore, tmp_path: Path) -> None:
    names = [f"b{number:04}" for number in range(LIST_PAGE + 1)]
    store.objects = {f"{BUCKET}/daily/{name}/{MANIFEST}": b"" for name in names}
    assert S3Target(URL, tmp_path).folders() == names


def test_broken_ranges_are_read_again(store: AwkwardStore, tmp_path: Path) -> None:
    content = store.objects[f"{BUCKET}/daily/data"] = _content(PART_BYTES + 100)
    for fault in (BREAK, PASS, BREAK, BREAK):
        store.fail("GET", fault)
    assert S3Target(URL, tmp_path).read("data", tmp_path / "data")
    assert ((tmp_path / "data").read_bytes() == content, len(store.requests)) == (True, 5)


@pytest.mark.parametrize(("method", "fault"), [("PUT", HANG), ("GET", HANG), ("GET", CUT)])
def test_transfer_without_progress_fails(
    store: AwkwardStore, tmp_path: Path, method: str, fault: int
) -> None:
    (tmp_path / "data").write_bytes(b"content")
    store.fail(method, fault, times=100)
    with pytest.raises(Mq9Error, match=f"{URL}: the transfer has made no progress") as failure:
        S3Target(URL, tmp_path, silence_s=0.2).publish("data", File.of(tmp_path / "data"))
    assert failure.value.code == "UNAVAILABLE"
    assert store.requests.count(f"{method} {BUCKET}/daily/data") <= 2


@pytest.mark.parametrize(("method", "passed"), [("PUT", 2), ("GET", 4)], ids=["part", "manifest"])
def test_failed_backup_leaves_nothing(store: AwkwardStore, method: str, passed: int) -> None:
    store.fail(method, PASS, times=passed)
    store.fail(method, 400, "InvalidRequest")
    with pytest.raises(Mq9Error, match="InvalidRequest"):
        _back_up(first=b"small", second=_content(PART_BYTES + 1))
    assert (list(store.objects), list(store.parts)) == ([], [])


def test_refused_backup_leaves_the_earlier_one(store: AwkwardStore) -> None:
    _back_up(data=b"monday")
    objects = dict(store.objects)
    with pytest.raises(Mq9Error, match="already contains a backup"):
        _back_up(data=b"tuesday")
    assert store.objects == objects


def test_failed_backup_leaves_a_concurrent_one(store: AwkwardStore, tmp_path: Path) -> None:
    (tmp_path / "data").write_bytes(b"loser")
    loser = S3Target(URL, tmp_path)
    loser.publish("data", File.of(tmp_path / "data"))
    _back_up(data=b"winner")
    loser.discard()
    assert store.objects[f"{BUCKET}/daily/data"] == b"winner"


def test_replies_without_a_length_are_read(store: AwkwardStore, tmp_path: Path) -> None:
    store.sends_chunks = True
    content = _content(2 * PART_BYTES + 100)
    _back_up(data=content)
    restore(URL, tmp_path / "restored")
    is_restored = (tmp_path / "restored" / "data").read_bytes() == content
    assert is_restored


def _stream(store: LmdbStore, stage: Path | None = None) -> list[str]:
    """Back up six parts of data. Return the files that this needs in the local folder."""
    keys = [b"%02d" % number for number in range(44)]
    for key in keys:
        store.commit(batch_of((Table.TASK, key, with_checksum(key, key * (1 << 19)))))
    store.close()
    copier, local = BrokerCopier(stage=stage), list[str]()

    def copy(folder: Path) -> int:
        data = HeldData(store.directory)
        data.hold()
        level = copier.copy(data, folder)
        local.extend(path.name for path in folder.iterdir())
        return level

    back_up(URL, copy, copier=copier)
    return local


@pytest.mark.usefixtures("store")
@pytest.mark.parametrize("local", [[], ["data.mdb"]], ids=["streamed", "staged"])
def test_broker_needs_a_local_copy_only_on_request(
    open_lmdb: OpenLmdb, tmp_path: Path, local: list[str]
) -> None:
    assert _stream(open_lmdb(), tmp_path if local else None) == local
    restore(URL, tmp_path / "restored")
    findings: list[Finding] = []
    done = check_directory(tmp_path / "restored", findings.append)
    assert (findings, done.rows["TASK"]) == ([], 44)


def test_failed_stream_leaves_no_parts(store: AwkwardStore, open_lmdb: OpenLmdb) -> None:
    store.fail("PUT", 400, "InvalidRequest")
    with pytest.raises(Mq9Error, match="InvalidRequest"):
        _stream(open_lmdb())
    assert (list(store.objects), list(store.parts)) == ([], [])


@pytest.mark.parametrize("written", ["[defa", "[default]\n", "[default]\naws_access_key_id = n"])
def test_upload_outlasts_a_half_written_key(
    store: AwkwardStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: str
) -> None:
    def write_key(key: str) -> None:
        file.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = x\n")

    def pause(seconds: float) -> None:
        pauses.append(seconds)
        if len(pauses) == 2:  # The client has read the incomplete file.
            write_key("renewed")

    file, pauses = tmp_path / "credentials", []
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    write_key("old")
    client, store.access_keys = S3Client(sleep=pause), {"old"}
    client.call("put_object", Bucket=BUCKET, Key="first", Body=b"1")

    file.write_text(written)
    store.access_keys = {"renewed"}
    client.call("put_object", Bucket=BUCKET, Key="second", Body=b"2")
    assert store.objects[f"{BUCKET}/second"] == b"2"
