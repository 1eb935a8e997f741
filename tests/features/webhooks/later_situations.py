"""Webhooks, for tests/access/test_later.py."""

from broker_node.features.webhooks.webhooks import CALLS
from tests.features.webhooks.recorded_calls import NETWORKS, RecordingSender, ack, fetch
from tests.mailbox.mailbox_with_users import good
from tests.support.later import BrokersWithUsers, Running, Situation


def _webhook(scene: BrokersWithUsers, address: str = "box") -> Running:
    boss, sender = scene.client("boss"), RecordingSender(scene.brokers)
    good(boss.command("MAILBOX.CREATE", {"name": address}))
    good(scene.client().command(f"WEBHOOK.SET.{address}", {"url": "http://127.0.0.1/wake"}))

    def acts() -> bool:
        for message in fetch(boss):
            ack(boss, message["msg_id"])
        boss.send("box", b"work")
        scene.host.advance(1.5)
        return bool(sender.take())

    return Running(acts, lambda: boss.command("WEBHOOK.GET.box"))


def _webhook_of_an_owner(scene: BrokersWithUsers) -> Running:
    return _webhook(scene, "box~" + "t" * 26)


SITUATIONS = [
    Situation(CALLS, _webhook, ("manage box",), settings={"webhook_networks": NETWORKS}),
    Situation(CALLS, _webhook_of_an_owner, (), settings={"webhook_networks": NETWORKS}),
]
