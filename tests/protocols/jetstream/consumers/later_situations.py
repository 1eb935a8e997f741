"""Push consumers and waiting pull requests, for tests/access/test_later.py."""

from broker_node.protocols.jetstream.consumers.rights import PULL_REQUEST, PUSH_CONSUMER
from tests.protocols.jetstream.clients import JsClient
from tests.protocols.jetstream.consuming import SECOND, create, info, make_stream, publish
from tests.support.later import BrokersWithUsers, Running, Situation


def _observe(scene: BrokersWithUsers) -> Running:
    """Heartbeats count as acting too."""
    boss = scene.log_in(JsClient(scene.host), "boss")
    make_stream(boss)
    got = boss.listen("out")

    def acts() -> bool:
        got.clear()
        publish(boss, "a b")
        scene.host.advance(2)
        return bool(got)

    return Running(acts, lambda: info(boss))


def _push_consumer(scene: BrokersWithUsers) -> Running:
    running = _observe(scene)
    assert "error" not in create(
        scene.log_in(JsClient(scene.host)), deliver_subject="out", idle_heartbeat=SECOND
    )
    return running


def _pull_request(scene: BrokersWithUsers) -> Running:
    running, boss = _observe(scene), scene.log_in(JsClient(scene.host), "boss")
    create(boss)
    body = {"batch": 1000, "expires": 1000 * SECOND, "idle_heartbeat": SECOND}
    scene.log_in(JsClient(scene.host)).post("$JS.API.CONSUMER.MSG.NEXT.S.C", body, reply="out")
    assert info(boss)["num_waiting"] == 1
    return running


_NEEDS = ("receive $js.S", "publish out")
SITUATIONS = [
    Situation(PUSH_CONSUMER, _push_consumer, _NEEDS),
    Situation(PULL_REQUEST, _pull_request, _NEEDS),
]
