"""Messages that wait for a peer, for tests/access/test_later.py."""

from broker_node.features.federation.queue import BATCHES
from tests.features.federation.linked_sites import FederatedSite, Wire
from tests.mailbox.mailbox_with_users import good
from tests.support.later import BrokersWithUsers, Running, Situation


class _Here(FederatedSite):
    def __init__(self, scene: BrokersWithUsers) -> None:
        self.name, self.nodes = "us", list(scene.brokers)


def _outbox(scene: BrokersWithUsers) -> Running:
    """The other mailbox has capacity for one message at a time."""
    for _ in range(8):
        good(scene.client().send("box@eu", b"x"))
    eu = FederatedSite("eu", "us", max_mailbox_messages=1)
    scene.exits.callback(eu.close)
    eu.create("box")
    wire = Wire(_Here(scene), eu)
    scene.exits.callback(wire.cut)

    def acts() -> bool:
        for message in eu.messages("box"):
            good(eu.operator.command(f"MSG.DELETE.box.{message['msg_id']}"))
        wire.run(4)
        return bool(eu.messages("box"))

    return Running(acts, lambda: scene.host.client().command("PEER.STATUS"))


SITUATIONS = [
    Situation(
        BATCHES, _outbox, ("send $peers.eu.box",), settings={"cluster_name": "us", "peers": "eu"}
    )
]
