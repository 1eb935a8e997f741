"""`max-bytes` of a grant limits the bytes of a payload, however a request encodes them."""

import base64

import pytest

from mq9.testing.broker import InProcessBroker
from tests.access.ways import TargetMailbox


@pytest.mark.parametrize("kibibytes", [1, 2, 3])  # Base64 adds two, one and no `=`
def test_base64_padding_does_not_count(tmp_path, kibibytes):
    limit = kibibytes * 1024
    (tmp_path / "access").write_text("")
    broker = InProcessBroker(access_file=str(tmp_path / "access"), embedding="none")
    site = TargetMailbox(broker)
    site.grant(f"eve may send target max-bytes={kibibytes}KiB")
    for size in (limit, limit + 1):
        box = site.own_box()
        site.eve.send(box, b"job")
        job = site.fetch(box, fence=True)
        payload = base64.b64encode(b"x" * size).decode()
        sends = [{"to": "target", "payload": payload, "encoding": "base64"}]
        body = {"group_name": "g", "msg_id": job["msg_id"], "fence": job["fence"], "sends": sends}
        site.eve.command(f"MSG.ACK.{box}", body)
    assert site.arrived() == [(limit, "normal")]
    broker.close()
