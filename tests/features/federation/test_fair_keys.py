"""Fair keys of messages from another cluster."""

from tests.features.federation.linked_sites import FederatedSite, Wire


def test_messages_from_another_cluster_alternate(
    us: FederatedSite, eu: FederatedSite, wire: Wire
) -> None:
    for key in "aaab":
        us.operator.send("orders.in@eu", key.encode(), fair_key=key)
    wire.run()
    messages = eu.operator.command("MSG.FETCH.orders.in", {"group_name": "g"})["messages"]
    assert [message["msg_id"] for message in messages] == [1, 4, 2, 3]
