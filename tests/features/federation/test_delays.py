"""Delays and task groups with an address in another cluster."""

from mq9.testing.broker import header_block
from tests.features.federation.link_requests import submit
from tests.features.federation.linked_sites import FederatedSite, Wire


def test_delayed_task_is_moved_and_canceled(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    never, soon = (submit(wire, us.operator, delay=3600)["task"] for _ in range(2))
    assert eu.messages("orders.in") == []
    assert not wire.command(us.operator, f"TASK.CANCEL.orders.in@eu.{never}")["error"]
    assert wire.command(us.operator, f"TASK.MOVE.orders.in@eu.{soon}", b'{"delay":1}')["due_ms"]
    wire.run(2)
    assert [each["headers"]["mq9-task"] for each in eu.messages("orders.in")] == [soon]


def test_what_needs_a_mailbox_of_this_cluster(us: FederatedSite, wire: Wire) -> None:
    assert wire.command(us.operator, "MSG.SEND.orders.in@eu", b"x", header_block(delay=60)) == {
        "error": "",
        "msg_id": -1,
    }
    for command in ("MSG.CANCEL.orders.in@eu.1", "MSG.MOVE.orders.in@eu.1"):
        assert wire.command(us.operator, command)["code"] == "INVALID_ADDRESS"
