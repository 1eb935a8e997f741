"""Instances of an agent with signatures, quotas and older clients, on one broker and in a cluster."""

from typing import Any

from mq9.testing.broker import InProcessClient
from tests.access.replies import reply_of
from tests.access.trusted_cards import GRANTS, SIGNED, TRUST, agents_of
from tests.support.later import BrokersWithUsers

AGENT = {"name": "pay.eu", "mailbox": "pay.eu"}


def send(
    scene: BrokersWithUsers, client: InProcessClient, verb: str, **fields: Any
) -> dict[str, Any]:
    reply = reply_of(scene, client, f"AGENT.{verb}", AGENT | fields)
    assert reply["error"] == ""
    return reply


def versions(scene: BrokersWithUsers) -> list[str]:
    return [agent["version"] for agent in agents_of(scene)]


def test_card_returns_with_signature_and_restricted_fields(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS, TRUST)
    client, prices, sizes = scene.client(), {"boss": {"price": 3}}, []
    for each in scene.brokers:
        each.broker.registry.table.on_size = lambda _account, size_bytes: sizes.append(size_bytes)
    send(
        scene,
        client,
        "REGISTER",
        instance="a",
        program="a.py",
        agent_card=SIGNED,
        restricted_fields=prices,
    )
    reply = send(scene, client, "REGISTER", instance="b", program="b.py")
    assert (reply["instances"], reply["other_programs"]) == (2, ["a.py"])
    [agent] = agents_of(scene)
    assert (agent["signer"], agent.get("restricted_fields"), agent["instances"]) == ("", None, 2)
    send(scene, client, "UNREGISTER", instance="b")
    [agent] = agents_of(scene)
    assert (agent["signer"], agent["restricted_fields"]) == ("acme", prices)
    send(scene, client, "REGISTER", instance="c")
    send(scene, client, "UNREGISTER", release=True)
    assert (agents_of(scene), sum(sizes)) == ([], 0)


def test_clients_without_instance_ids_end_only_themselves(scene: BrokersWithUsers) -> None:
    scene.grant(*GRANTS)
    plain, earlier, new = scene.client(), scene.client(), scene.client()
    send(scene, plain, "REGISTER", heartbeat=10, version="1")
    send(scene, earlier, "REGISTER", instance="a", version="2")
    send(scene, new, "REGISTER", instance="b", version="3")
    send(scene, plain, "REPORT", status="stopped")
    for client in (earlier, plain):
        send(scene, client, "UNREGISTER")
        assert versions(scene) == ["3"]
    send(scene, earlier, "REGISTER", instance="c", version="4")
    send(scene, plain, "REGISTER", version="edited")
    send(scene, earlier, "REPORT", instance="c")
    assert versions(scene) == ["edited"]
    send(scene, scene.client(), "UNREGISTER")  # after a reconnect
    assert versions(scene) == ["3"]
