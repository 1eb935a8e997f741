"""The cursor of QUERY, and the ids that a FETCH without a group returns."""

from typing import Any

import pytest

from mq9.common.config.limits import FETCH_BYTES_MAX, QUERY_SCAN_MAX, SCAN_ROWS
from mq9.testing.broker import InProcessBroker, header_block
from tests.cluster.in_process_cluster import InProcessCluster


def ids_of(reply: dict[str, Any]) -> list[int]:
    return [message["msg_id"] for message in reply["messages"]]


def test_only_a_cut_query_has_a_cursor(broker: InProcessBroker) -> None:
    client = broker.client()
    for priority in ("low", "urgent", "normal"):
        client.send("box", b"", priority=priority, key=priority)
    first = client.command("MSG.QUERY.box", {"limit": 2, "paged": True})
    assert (ids_of(first), first["next"], first["last_msg_id"]) == ([1, 2], 3, 3)
    for complete in ({"limit": 3}, {"from_id": 3}, {"from_id": 9}, {"key": "low"}, {"tags": "a"}):
        assert list(client.command("MSG.QUERY.box", complete)) == ["error", "messages"]


@pytest.mark.slow
def test_query_that_has_found_nothing_yet_has_a_cursor(broker: InProcessBroker) -> None:
    client = broker.client()
    for start in range(0, QUERY_SCAN_MAX, 100):
        client.send_run("box", [(b"", b"")] * min(100, QUERY_SCAN_MAX - start))
    wanted = client.send("box", b"", tags="rare")["msg_id"]
    first = client.command("MSG.QUERY.box", {"tags": "rare"})
    assert first == {"error": "", "messages": [], "next": wanted}
    assert ids_of(client.command("MSG.QUERY.box", {"tags": "rare", "from_id": wanted})) == [wanted]


@pytest.mark.slow
def test_cursor_of_large_messages_outlasts_the_leader() -> None:
    cluster = InProcessCluster("abc")
    client = cluster["a"].client()
    box = cluster.address_at("b")
    client.command("MAILBOX.CREATE", {"name": box})
    for priority in ("low", "urgent") * 5:
        client.send(box, bytes(FETCH_BYTES_MAX // 8), priority=priority)
    first = client.command(f"MSG.QUERY.{box}", {})
    cluster.move(cluster.slot(box), "c")
    cluster.run()
    second = client.command(f"MSG.QUERY.{box}", {"from_id": first["next"]})
    assert ids_of(first) + ids_of(second) == list(range(1, 11))
    assert "next" not in second
    cluster.close()


@pytest.mark.slow
def test_fetch_has_no_gap_for_messages_that_arrive_meanwhile(broker: InProcessBroker) -> None:
    """The search has passed the urgent messages when one arrives, and reaches the low ones later."""
    client = broker.client()
    client.send("box", b"", tags="rare", priority="low")
    for _ in range(100):
        client.send_run("box", [(b"", b"")] * (SCAN_ROWS // 10 + 1))
    reply = client.publish("MSG.FETCH.box", {"deliver": "earliest", "tags": ["rare"]})
    for priority in ("urgent", "low"):
        client.publish("MSG.SEND.box", b"", header_block(tags="rare", priority=priority))
    broker.loop.run()
    assert ids_of(client.decode(reply)) == [1]


def test_only_an_uncut_fetch_by_tag_names_its_last_id(broker: InProcessBroker) -> None:
    client = broker.client()

    def last_id(**fields: object) -> object:
        body = {"tags": "a", "deliver": "earliest", "encoding": "base64", **fields}
        return client.command("MSG.FETCH.box", body).get("last_msg_id")

    for tag, priority in (("a", "low"), ("b", "low"), ("a", "urgent")):
        client.send("box", b"", tags=tag, priority=priority)
    assert last_id() == 3
    stream = client.publish(
        "MSG.FETCH.box", {"tags": "a", "from_id": 1, "config": {"stream": True}}
    )
    broker.loop.run()
    assert b"\r\nmq9-last-msg-id: 3\r\n" in client.replies(stream)[-1][0]
    assert last_id(config={"num_msgs": 1}) is None
    assert last_id(group_name="g") is None
    for _ in range(8):
        client.send("box", bytes(FETCH_BYTES_MAX // 8), tags="a", priority="urgent")
    assert last_id() is None
