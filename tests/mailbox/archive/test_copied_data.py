"""A copy of a data directory, such as a restored backup, runs beside its original."""

from __future__ import annotations

import shutil
from contextlib import closing
from pathlib import Path

import boto3

from broker_node.storage.interface import Table
from mq9.common.config.limits import UNUSED_OBJECT_S
from tests.mailbox.archiving_broker import ArchivingBroker
from tests.support.s3 import BUCKET


def test_copy_deletes_no_object_of_its_original(s3_url: str, tmp_path: Path) -> None:
    def objects() -> int:
        listing = boto3.client("s3").list_objects_v2(Bucket=BUCKET, Prefix=prefix)
        return int(listing["KeyCount"])

    prefix = s3_url.rpartition("/")[2]
    with closing(ArchivingBroker(tmp_path / "original", archive=s3_url)) as original:
        client = original.client()
        client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
        for _ in range(4):
            client.send("box", b"message")
        original.upload()
    assert objects() == 2

    directory = shutil.copytree(tmp_path / "original", tmp_path / "copy")
    # The URL of the copy is a prefix of that of the original.
    with closing(ArchivingBroker(directory, archive=s3_url[:-1])) as copy:
        assert not copy.client().command("MAILBOX.REMOVE.box")["error"]
        copy.advance(1)
        copy.clock.advance(UNUSED_OBJECT_S)
        copy.advance(6)
        copy.loop.run_until(lambda: not copy.broker.store.keys(Table.ARCHIVE, b"", b"\xff" * 64, 1))
    assert objects() == 2
