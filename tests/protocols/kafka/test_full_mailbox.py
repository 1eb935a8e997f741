"""A full mailbox removes old messages. A Kafka client whose offset is older learns it, and continues as it is configured."""

from pathlib import Path
from typing import Any

import pytest

from broker_node.protocols.kafka.messages import (
    ErrorCode,
)
from tests.protocols.kafka.raw import RawKafka
from tests.protocols.kafka.records import fetch
from tests.support.server import ServerProcess

LIMIT = 32


@pytest.mark.slow
def test_offset_before_the_oldest_message_is_an_error(tmp_path: Path) -> None:
    server = ServerProcess(tmp_path, kafka_port=0, max_mailbox_messages=LIMIT).start()
    client = server.raw()

    def call(command: str, body: object) -> dict[str, Any]:
        reply: dict[str, Any] = client.call(f"$mq9.AI.{command}".encode(), body)
        assert not reply["error"]
        return reply

    call("MAILBOX.CREATE", {"name": "box"})
    for _ in range(3 * LIMIT):
        call("MSG.SEND.box", b"work")
        (message,) = call("MSG.FETCH.box", {"group_name": "g"})["messages"]
        call("MSG.ACK.box", {"group_name": "g", "msg_id": message["msg_id"]})
    # The broker also removes messages in the background. This group stops that, and the next commit contains the last removal.
    assert call("MSG.FETCH.box", {"group_name": "idle", "deliver": "earliest"})["messages"]
    call("MAILBOX.CREATE", {"name": "other"})
    removed_id = call("MAILBOX.INFO.box", {})["removed_msg_id"]
    assert removed_id >= 2 * LIMIT
    with RawKafka(server.kafka_address) as kafka:
        assert fetch(kafka, removed_id) is ErrorCode.OFFSET_OUT_OF_RANGE
        assert fetch(kafka, removed_id + 1) is ErrorCode.NONE
        assert fetch(kafka, 0) is ErrorCode.NONE, "from the beginning"
    server.close_clients()
    assert server.stop() == 0
