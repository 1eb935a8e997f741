"""The quota of a tenant holds on every way, for all its users together, and for the whole cluster."""

from collections.abc import Callable
from contextlib import closing

import pytest

from broker_node.access.rules.principal import Principal
from tests.access.tenant_clients import call, register
from tests.cluster.in_process_cluster import InProcessCluster
from tests.mailbox.mailbox_with_users import good
from tests.protocols.mqtt.simulated import SimulatedDevice
from tests.support.later import BOSS_KEY, BrokersWithUsers
from tests.support.nats_in_process import NatsClient
from tests.support.tenants import (
    enter,
    scene,  # noqa: F401  # a fixture
    tenant_lines,
    user_line,
)

# ruff: noqa: F811  # the tests use the fixture

PIECE = b"x" * 10_000
PIECES = 7  # the last one crosses the quota
LINES = (
    *tenant_lines("acme", "beta"),
    user_line("second", "acme"),
    "limit group:tenant:acme bytes=64KiB mailboxes=8 connections=3",
)
BOXES = [f"box{number}" for number in range(6)]  # in a cluster, both brokers lead some


def count_stored(store: Callable[[int], object]) -> int:
    """No time passes, so no tick helps."""
    return sum(not store(number) for number in range(3 * PIECES))


def send(client: NatsClient, number: int) -> object:
    return client.request(f"$mq9.AI.MSG.SEND.{BOXES[number % len(BOXES)]}", PIECE).get("code")


@pytest.mark.parametrize("creator", ["acme", "second", "boss", "a dead letter", "an agent"])
def test_bytes_in_all_mailboxes_count(scene: BrokersWithUsers, creator: str) -> None:
    scene.grant(*LINES)
    acme = enter(scene, "acme")
    for box in BOXES:
        if creator == "boss":
            good(call(scene.connect(BOSS_KEY), "MAILBOX.CREATE", name=f"acme.{box}"))
        elif creator == "an agent":
            for host in scene.brokers:  # the brokers in this process do not search together
                host.broker.agents = scene.host.broker.agents
            assert not register(scene, acme, name=box)
        elif creator == "a dead letter" and box == BOXES[0]:
            good(call(acme, "MAILBOX.CREATE", name="mail", dead_letter=box))
            good(call(acme, "MSG.SEND.mail"))
            good(call(acme, "MSG.FETCH.mail", group_name="g"))
            good(call(acme, "MSG.ACK.mail", group_name="g", msg_id=1, outcome="dead"))
            scene.host.loop.advance(1)
            assert call(acme, f"MAILBOX.INFO.{box}")["messages"] == 1
        else:
            client = (
                enter(scene, "second", "acme") if creator == "second" and box != BOXES[0] else acme
            )
            good(call(client, "MAILBOX.CREATE", name=box))
            if client is not acme:
                client.connection.connection_lost(None)
    assert count_stored(lambda number: send(acme, number)) == PIECES
    beta = enter(scene, "beta")
    good(call(beta, "MAILBOX.CREATE", name=BOXES[0]))
    assert send(beta, 0) is None
    good(call(acme, f"MAILBOX.REMOVE.{BOXES[1]}"))
    assert send(acme, 2) is None


def test_cards_streams_and_retained_messages_share_the_quota(scene: BrokersWithUsers) -> None:
    scene.grant(*LINES)
    acme, second = enter(scene, "acme"), enter(scene, "second", "acme", is_far=True)
    device = SimulatedDevice(scene.host, user="acme", groups=["tenant:acme"], session_expiry_s=0)
    assert "error" not in acme.request(
        "$JS.API.STREAM.CREATE.acme_S", {"name": "acme_S", "subjects": ["acme.s"]}
    )
    ways: list[Callable[[int], object]] = [
        lambda number: register(scene, second, name=f"a{number}", notes=PIECE.decode()),
        lambda _: "error" in acme.request("acme.s", PIECE),
        lambda number: device.publish(f"acme/{number}", PIECE, retain=True) >= 0x80,
    ]
    assert PIECES - 1 <= count_stored(lambda number: ways[number % len(ways)](number)) <= PIECES


def test_mailboxes_and_connections_count_together(scene: BrokersWithUsers) -> None:
    scene.grant(*LINES)
    clients = [
        enter(scene, "acme"),
        enter(scene, "second", "acme", is_far=True),
        enter(scene, "acme", is_far=True),
    ]
    assert (
        sum(
            not call(clients[number % 3], "MAILBOX.CREATE", name=f"m{number}")["error"]
            for number in range(12)
        )
        == 8
    )
    refused = enter(scene, "second", "acme")
    refused.take()
    assert "maximum account active connections" in refused.errors[0]
    clients.pop().connection.connection_lost(None)
    scene.host.loop.run()
    good(call(enter(scene, "second", "acme"), "MAILBOX.INFO.m0"))


def test_a_new_quota_applies_at_once(scene: BrokersWithUsers) -> None:
    scene.grant(*LINES[:-1])
    acme = enter(scene, "acme")
    for number, box in enumerate(BOXES):
        good(call(acme, "MAILBOX.CREATE", name=box))
        assert send(acme, number) is None
    scene.grant(*LINES)
    assert count_stored(lambda number: send(acme, number)) == PIECES - len(BOXES)
    scene.grant(*LINES, "limit acme bytes=1MiB")
    assert send(acme, 0) is None


def test_mailboxes_count_once_when_their_broker_fails() -> None:
    with closing(InProcessCluster("abc")) as cluster:
        anna = Principal("anna")
        client = cluster["a"].client()
        client.account = anna
        for name in "abc":
            cluster[name].broker.access.load("limit anna mailboxes=10")
        addresses = [cluster.address_at(name) for name in "abc"]
        for address in addresses:
            good(client.command("MAILBOX.CREATE", {"name": address}))

        def remaining(names: str) -> list[float]:
            cluster.advance(1)
            return [
                cluster[name].broker.accounts.quotas.remaining(anna, "mailboxes") for name in names
            ]

        assert remaining("abc") == [7, 7, 7]
        for name in "ab":
            cluster.network.cut(name, "c")
            cluster.network.cut("c", name)
        assert remaining("ab") == [7, 7]
        for slot in [slot for slot, (name, _) in cluster.leaders.items() if name == "c"]:
            cluster.move(slot, "b")
        assert remaining("ab") == [7, 7]
        cluster.network.connect_all()
        assert remaining("abc") == [7, 7, 7]
        for address in addresses:
            good(client.command(f"MAILBOX.REMOVE.{address}"))
        assert remaining("abc") == [10, 10, 10]
