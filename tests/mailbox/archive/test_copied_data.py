"""A copy of a data directory, such as a restored backup, runs beside its original."""

import shutil
from contextlib import closing
from pathlib import Path

import boto3
import pytest

from broker_node.cluster.membership.archive_owner import check_owner, note_archive
from broker_node.storage.interface import Table
from mq9.common.config.limits import UNUSED_OBJECT_S
from mq9.errors import Mq9Error
from tests.cli.conftest import Cli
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


@pytest.mark.slow
@pytest.mark.parametrize("flags", [[], ["--merge"]])
def test_restored_copy_does_not_share_the_archive(
    s3_url: str, tmp_path: Path, flags: list[str]
) -> None:
    """The archive has moved: the rows name its first URL, and only a note has the second."""
    cli, moved, backup = Cli(None), "s3://replica/mq9", str(tmp_path / "backup")
    with closing(ArchivingBroker(tmp_path / "original", archive=s3_url)) as original:
        client = original.client()
        client.command("MAILBOX.CREATE", {"name": "box", "storage": "archive"})
        for _ in range(2):
            client.send("box", b"message")
        original.upload()
    note_archive(tmp_path / "original", moved)
    cli.ok("backup", str(tmp_path / "original"), backup)

    cli.ok("restore", backup, str(tmp_path / "copy"), *flags)
    start = ("server", "--port", "0", "--data-dir", str(tmp_path / "copy"), "--archive", s3_url)
    assert "belongs to its original" in cli(*start, *["--workers", "2"] * len(flags)).err
    with pytest.raises(Mq9Error, match="--take-archive"):
        check_owner(tmp_path / "copy", f"{moved}/")
    check_owner(tmp_path / "copy", f"{s3_url}-copy")

    cli.ok("restore", backup, str(tmp_path / "heir"), "--take-archive", *flags)
    check_owner(tmp_path / "heir", moved)
