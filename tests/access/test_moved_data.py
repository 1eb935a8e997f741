"""Rights and idempotency ids belong to the data: also after a backup was restored, and several workers serve it."""

from functools import partial
from pathlib import Path
from typing import Final

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from tests.cli.conftest import Cli
from tests.cli.sample_data import running

KEYS: Final = {name: new_api_key(name) for name in ("alice", "bob", "eve")}
GRANTS: Final = (
    "alice may manage, send, receive >",
    "alice may manage $mailboxes",
    "bob may send, receive orders.>",
    "eve may send, receive other",
    "eve may send orders.open max-bytes=1KiB",
)
BOXES: Final = ("orders.open", "orders.old", "orders.x", "orders.y")  # in several slots


def _connect(url: str, user: str) -> mq9.SyncClient:
    return mq9.connect_sync(f"nats://{url.rpartition('@')[2]}", token=KEYS[user][0])


def _check(url: str) -> None:
    """What the original server permits, from connections to all workers."""
    for _ in range(3):
        with (
            _connect(url, "alice") as alice,
            _connect(url, "bob") as bob,
            _connect(url, "eve") as eve,
        ):
            for box in BOXES:
                assert alice.send(box, "order", msg_id="order-1001").duplicate
                assert bob.send(box, "another order", msg_id="order-1001").duplicate
                assert [message.text for message in bob.query(box)] == ["order", "another order"]
            calls = [
                partial(call, box)
                for call in (eve.query, eve.mailbox_info, eve.mailbox_remove)
                for box in BOXES
            ]
            for call in (
                *calls,
                partial(eve.send, "orders.open", b"x" * 1025),
                partial(eve.send, "orders.x", b"x"),
            ):
                with pytest.raises(mq9.Forbidden):
                    call()


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_restored_data_with_several_workers(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("\n".join([*(line for _, line in KEYS.values()), *GRANTS, ""]))
    flags = ("--dedup-window-s", "3600")
    with running(tmp_path / "original", *flags) as server:
        with _connect(server.url, "alice") as alice, _connect(server.url, "bob") as bob:
            for box in BOXES:
                alice.mailbox_create(box, storage="archive" if box == "orders.old" else "disk")
                alice.send(box, "order", msg_id="order-1001")
                bob.send(box, "another order", msg_id="order-1001")
        _check(server.url)
        Cli(None).ok("backup", str(tmp_path / "original"), str(tmp_path / "backup"))
    Cli(None).ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    for workers in ((), ("--workers", "2")):
        with running(tmp_path / "restored", *flags, *workers) as server:
            _check(server.url)
