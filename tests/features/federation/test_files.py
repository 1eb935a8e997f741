"""No message in the outbox refers to a file of its own cluster."""

import json

from broker_node.features.federation.wire import Letter
from mq9.testing.broker import header_block
from tests.features.federation.link_requests import store
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.mailbox.writing.large_files import File


def test_no_reference_crosses_the_link(us: FederatedSite, eu: FederatedSite, wire: Wire) -> None:
    us.create("box")
    local = File().put(us.operator)
    assert "another cluster" in local.send(us.operator, session="orders.in@eu")["error"]

    task = us.operator.send("box", b"job", task="new", session="orders.in@eu")["task"]
    assert local.send(us.operator, task=task)["error"] == ""
    store(
        wire, b"orders.in", Letter(1, "eve", header_block(object=local.header, to="box"), b"{}", 0)
    )
    wire.run(2)
    assert [each for each in eu.messages("orders.in") if "mq9-object" in json.dumps(each)] == []
    us.operator.command("MAILBOX.REMOVE.box")
    wire.run(2)
    assert not local.exists(us.operator)
