"""Without access control, the owner tokens of private mailboxes protect them, also from members of the same group."""

from pathlib import Path

import pytest

from broker_node.protocols.kafka.codec import Input, decode
from broker_node.protocols.kafka.messages import (
    ErrorCode,
    GroupProtocol,
    HeartbeatRequest,
    JoinGroupRequest,
    JoinGroupResponse,
)
from tests.conftest import MakeServer
from tests.protocols.kafka.raw import RawKafka

TOKEN = "k" * 26


def _join(client: RawKafka, *topics: str) -> None:
    names = b"".join(len(topic).to_bytes(2, "big") + topic.encode() for topic in topics)
    metadata = bytes(2) + len(topics).to_bytes(4, "big") + names + b"\xff" * 4
    client.send(
        JoinGroupRequest(
            "g", 10_000, 1000, "", None, "consumer", [GroupProtocol("range", metadata)]
        ),
        2,
    )


def _joined(client: RawKafka) -> JoinGroupResponse:
    reply: JoinGroupResponse = decode(JoinGroupResponse, 2, Input(client.receive()[4:]))
    return reply


def _heartbeat(client: RawKafka, joined: JoinGroupResponse) -> int:
    client.send(HeartbeatRequest("g", joined.generation, joined.member), 1)
    return int.from_bytes(client.receive()[4:6], "big")


@pytest.mark.parametrize("has_document", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_stranger_in_a_group_does_not_see_the_topics_of_others(
    start_server: MakeServer, tmp_path: Path, has_document: bool
) -> None:
    """The leader of a group gets the names of all topics, and a stranger can become the leader."""
    (tmp_path / "access").write_text("anyone may send >\n")
    address = start_server(
        kafka_port=0, access_file=str(tmp_path / "access") * has_document
    ).kafka_address
    with RawKafka(address) as owner, RawKafka(address) as partner, RawKafka(address) as stranger:
        _join(owner, f"box~{TOKEN}")
        joined = _joined(owner)
        _join(stranger, "box")
        other = _joined(stranger)
        assert [member.member for member in other.members] == [other.member]
        assert TOKEN not in str(other)
        assert _heartbeat(stranger, joined) == ErrorCode.UNKNOWN_MEMBER_ID
        assert _heartbeat(owner, joined) != ErrorCode.UNKNOWN_MEMBER_ID
        _join(partner, f"box~{TOKEN}", "public")
        while _heartbeat(owner, joined) != ErrorCode.REBALANCE_IN_PROGRESS:
            pass  # the partner knows the token, so it joins the same group
