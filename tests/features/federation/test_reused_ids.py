"""A task's msg_id that comes again with another input, from another cluster."""

from mq9.testing.broker import header_block
from tests.features.federation.linked_sites import FederatedSite, Wire


def test_peer_compares_the_input(us: FederatedSite, wire: Wire) -> None:
    def submit(payload: bytes, msg_id: str, **headers: object) -> tuple[str | None, str]:
        header = header_block(task="new", msg_id=msg_id, **headers)
        reply = wire.command(us.operator, "MSG.SEND.orders.in@eu", payload, header)
        return reply.get("code"), reply["task"]

    _, task = first = submit(b"a", "plain")
    assert submit(b"a", "plain") == submit(b"b", "plain", use_existing=1) == first
    assert submit(b"b", "plain") == ("MSG_ID_REUSED", task)

    _, task = first = submit(b"1", "sealed", sealed="1 key", input_digest="a" * 32)
    assert submit(b"2", "sealed", sealed="1 key", input_digest="a" * 32) == first
    assert submit(b"3", "sealed", sealed="1 key", input_digest="b" * 32) == ("MSG_ID_REUSED", task)
