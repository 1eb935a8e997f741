"""What streams do later for the user who has configured them."""

from broker_node.protocols.jetstream.streams.copies import MIRROR, SOURCE
from broker_node.protocols.jetstream.streams.republish import REPUBLISHING
from broker_node.protocols.jetstream.streams.rights import STORING
from broker_node.protocols.jetstream.streams.scheduler import SCHEDULE
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.streams import create, put
from tests.support.later import BrokersWithUsers, Running, Situation


def user(scene: BrokersWithUsers, name: str = "eve") -> JsClient:
    return scene.log_in(JsClient(scene.host), name)


def _growing(
    scene: BrokersWithUsers, *subjects: str, stream: str = "S", shown: str = "S"
) -> Running:
    """It acts if the stream gets a message after these publications."""
    boss = user(scene, "boss")

    def acts() -> bool:
        before = boss.api(f"STREAM.INFO.{stream}")["state"]["last_seq"]
        put(boss, *subjects)
        scene.host.advance(1.1)
        return boss.api(f"STREAM.INFO.{stream}")["state"]["last_seq"] > before

    return Running(acts, lambda: boss.api(f"STREAM.INFO.{shown}"))


def _stream(scene: BrokersWithUsers) -> Running:
    create(user(scene), "S", subjects=["hr.>"], subject_transform={"src": "hr.>", "dest": "own.>"})
    return _growing(scene, "hr.pay")


def _mirror(scene: BrokersWithUsers) -> Running:
    create(user(scene, "boss"), "O")
    create(user(scene), "S", mirror={"name": "O"})
    return _growing(scene, "O")


def _source(scene: BrokersWithUsers) -> Running:
    create(user(scene, "boss"), "O")
    create(user(scene, "boss"), "S")
    assert "error" not in user(scene).api("STREAM.UPDATE.S", {"sources": [{"name": "O"}]})
    return _growing(scene, "O")


def _republish(scene: BrokersWithUsers) -> Running:
    create(user(scene, "boss"), "NEXT", subjects=["to.>"])
    create(user(scene), "KV_b", subjects=["$KV.b.>"], republish={"src": "$KV.b.>", "dest": "to.>"})
    return _growing(scene, "$KV.b.x", stream="NEXT", shown="KV_b")


def _stream_schedule(scene: BrokersWithUsers) -> Running:
    create(user(scene, "boss"), "S", subjects=["s.*"], allow_msg_schedules=True)
    headers = {
        "Nats-Schedule": "@every 1s",
        "Nats-Schedule-Target": "s.to",
        "Nats-Schedule-Source": "s.from",
    }
    assert "error" not in user(scene).put("s.plan", b"", headers)
    return _growing(scene)


SITUATIONS = [
    Situation(STORING, _stream, ("subscribe hr.>", "manage $js.S"), ("subscribe own.>",)),
    Situation(MIRROR, _mirror, ("receive $js.O", "manage $js.S")),
    Situation(SOURCE, _source, ("receive $js.O", "manage $js.S")),
    Situation(REPUBLISHING, _republish, ("receive $js.KV_b", "publish to.>"), ("manage $js.KV_b",)),
    Situation(SCHEDULE, _stream_schedule, ("publish s.to", "receive $js.S"), ("publish s.plan",)),
]
