"""Acknowledgements survive a restart, even if an earlier message was removed without one."""

import pytest

from mq9.testing.broker import InProcessBroker, InProcessClient

FETCH = {"group_name": "g", "deliver": "earliest", "config": {"max_wait_ms": 0, "num_msgs": 100}}


def fetch(client: InProcessClient) -> list[int]:
    return [message["msg_id"] for message in client.command("MSG.FETCH.box", FETCH)["messages"]]


@pytest.mark.parametrize("removal", ["deleted", "replaced", "expired"])
def test_acks_survive_removal_of_earlier_message(broker: InProcessBroker, removal: str) -> None:
    client = broker.client()
    client.send("box", b"first", key="k", ttl=5)
    for _ in range(3):
        client.send("box", b"more")
    assert fetch(client) == [1, 2, 3, 4]
    acks = {"group_name": "g", "msg_id": 3, "msg_ids": [2, 3], "mode": "single"}
    assert client.command("MSG.ACK.box", acks)["error"] == ""
    if removal == "deleted":
        assert client.command("MSG.DELETE.box.1")["error"] == ""
    elif removal == "replaced":
        client.send("box", b"second", key="k")
    else:
        broker.advance(10)
    client.send("box", b"last")
    broker.restart()
    assert fetch(broker.client()) == ([4, 5, 6] if removal == "replaced" else [4, 5])
