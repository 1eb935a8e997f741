"""A group that has reached its limit of unacknowledged messages."""

import pytest

from mq9.common.config.limits import FETCH_MESSAGES_MAX, UNACKED_PER_GROUP_MAX
from mq9.testing.broker import InProcessBroker


@pytest.mark.slow
def test_waiting_fetch_continues_when_a_message_leaves(broker: InProcessBroker) -> None:
    client = broker.client()
    body = {"group_name": "g", "deliver": "earliest"}
    for _ in range(UNACKED_PER_GROUP_MAX // FETCH_MESSAGES_MAX):
        client.send_run("box", [(b"", b"x")] * FETCH_MESSAGES_MAX)
        client.command(
            "MSG.FETCH.box", {**body, "config": {"hold": True, "num_msgs": FETCH_MESSAGES_MAX}}
        )
    client.send_run("box", [(b"", b"x")] * 2)

    requests = (("MSG.ACK.box", {"group_name": "g", "msg_id": 1}), ("MSG.DELETE.box.2", {}))
    for next_id, request in enumerate(requests, UNACKED_PER_GROUP_MAX + 1):
        config = {"hold": True, "num_msgs": 1, "max_wait_ms": 10_000}
        waiting = client.publish("MSG.FETCH.box", {**body, "config": config})
        broker.advance(0.1)
        assert not client.replies(waiting)
        assert not client.command(*request)["error"]
        assert [each["msg_id"] for each in client.decode(waiting)["messages"]] == [next_id]
