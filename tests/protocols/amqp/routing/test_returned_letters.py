"""A dead letter of a queue returns to its consumers, and not to other groups of the mailbox."""

from mq9.cli.mailboxes.redrive import GROUP
from tests.mailbox.mailbox_with_users import good


def test_rejected_message_returns_only_to_the_queue(world, one):
    client = world.hosts[0].client()

    def fetch(address, group):
        config = {"max_wait_ms": 0, "fence": True, "hold": True}
        body = {"group_name": group, "deliver": "earliest", "config": config}
        return good(client.command(f"MSG.FETCH.{address}", body))["messages"]

    one.declare("dead")
    one.declare("q", x_dead_letter_exchange="", x_dead_letter_routing_key="dead")
    one.publish("", "q", b"order")
    assert len(fetch("q", "audit")) == len(one.take("q", "dead")) == 1
    world.advance(1)
    [letter] = fetch("dead", GROUP)
    ack = {"group_name": GROUP, "msg_id": letter["msg_id"], "fence": letter["fence"]}
    good(client.command("MSG.ACK.dead", ack | {"sends": [{"to": "q", "payload": "order"}]}))

    assert fetch("q", "audit") == []
    [again] = one.take("q")
    assert (again.message.payload, b"mq9-returned" in again.message.header) == (b"order", False)
    client.close()
