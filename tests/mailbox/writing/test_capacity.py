"""Each way of a SEND gets the same answer from capacity.py."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.group import Group
from broker_node.storage.lmdb_store import LmdbStore
from mq9.errors import error
from mq9.protocol.message import StoredMessage
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block

Replies = list[dict[str, Any]]
COUNT: Final = 6
LIMIT: Final = 3
OTHER_HEADER: Final = b"NATS/1.0\r\nOther: 1\r\n\r\n"  # C leaves such a message to Python


def _mixed(client: InProcessClient, header: bytes) -> Replies:
    others = [f"other{number}" for number in range(COUNT)]
    return client.send_mixed(
        [(address, header, b"x") for other in others for address in (other, "box")]
    )[1::2]


WAYS: Final[dict[str, Callable[[InProcessClient], Replies]]] = {
    "single": lambda client: [client.send("box", b"x") for _ in range(COUNT)],
    "task": lambda client: [
        client.command("MSG.SEND.box", b"x", header_block(task="new")) for _ in range(COUNT)
    ],
    "run": lambda client: client.send_run("box", [(b"", b"x")] * COUNT),
    "mixed in Python": lambda client: _mixed(client, OTHER_HEADER),
    "mixed in C": lambda client: _mixed(client, b""),
}


class FewMessages:
    """The rules of an extension that permits LIMIT messages."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count = count

    def check_capacity(self, payload_bytes: int) -> None:
        if self._count() >= LIMIT:
            raise error("MAILBOX_FULL", name="box", reason="the rule of this test")

    def on_capacity(self, owner: int, feed: int, capacity: int) -> None: ...

    def plan(self, wait_ms: int) -> None: ...

    def on_changed(self) -> None: ...

    def withholds(self, group: Group, delivery: Delivery, message: StoredMessage) -> bool:
        return False

    def takes_dead_letter(self, group: Group, delivery: Delivery, reason: str) -> bool:
        return False


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(
        store=LmdbStore(tmp_path, sync=False), max_mailbox_messages=COUNT - 1, embedding="none"
    )
    for name in ("box", *[f"other{number}" for number in range(COUNT)]):
        broker.client().command("MAILBOX.CREATE", {"name": name})
    yield broker
    broker.close()


def _codes(replies: Replies) -> list[str | None]:
    return [reply.get("code") for reply in replies]


@pytest.mark.parametrize("way", WAYS)
def test_each_way_stops_at_the_limit_of_the_mailbox(broker: InProcessBroker, way: str) -> None:
    assert _codes(WAYS[way](broker.client())) == [*[None] * (COUNT - 1), "MAILBOX_FULL"]


@pytest.mark.parametrize("way", WAYS)
def test_each_way_asks_the_rules_of_an_extension(broker: InProcessBroker, way: str) -> None:
    mailboxes = broker.broker.partition.mailboxes
    mailbox = mailboxes.find(b"box", None)
    mailboxes.set_rules(mailbox, FewMessages(lambda: mailbox.messages))
    mailbox.define(mailbox.definition)  # as after each change of the definition
    assert _codes(WAYS[way](broker.client())) == [None] * LIMIT + ["MAILBOX_FULL"] * (COUNT - LIMIT)


@pytest.mark.parametrize("way", WAYS)
def test_each_way_refuses_a_full_account(broker: InProcessBroker, way: str) -> None:
    mailboxes = broker.broker.partition.mailboxes
    mailboxes.full_accounts[mailboxes.find(b"box", None).definition.account] = "LIMIT_EXCEEDED"
    assert _codes(WAYS[way](broker.client())) == ["LIMIT_EXCEEDED"] * COUNT
    mailboxes.full_accounts.clear()
