"""In a tenant, a registration without a mailbox gets the address that the program of the agent computes."""

import json
from typing import Any

import pytest

from mq9.access.tenants import EXACT, inbox_prefix
from mq9.protocol.agent_names import address_of
from mq9.testing.broker import header_block
from tests.access.tenant_clients import call
from tests.cluster.in_process_cluster import SLOTS
from tests.mailbox.mailbox_with_users import good
from tests.registry.steps import stored
from tests.support.later import BOSS_KEY, BrokersWithUsers
from tests.support.nats_in_process import NatsClient
from tests.support.tenants import (
    enter,
    scene,  # noqa: F401  # a fixture
    tenant_lines,
)

# ruff: noqa: F811  # the tests use the fixture

NAMES = (
    "tax-advisor",
    "Tax  Advisor ",
    "翻译",
    "shop-desk",
    "shop.own-desk",
    "plain.name",
    "long-" * 20,
)


def register(scene: BrokersWithUsers, client: NatsClient, **fields: object) -> Any:
    """Returns the address."""
    client.take()
    client.publish("$mq9.AI.AGENT.REGISTER", fields, client.inbox)
    scene.host.loop.run_until(lambda: bool(client.wire.flushed))
    return good(json.loads(client.take()[0].payload))["mailbox"]


def enter_shop(scene: BrokersWithUsers, kind: str) -> NatsClient:
    if kind == "undeclared":
        client = scene.connect()
        client.inbox = f"{inbox_prefix('shop')}.1"
        client.subscribe(client.inbox)
        return client
    scene.grant(
        *(
            line if kind == "exact" else line.removesuffix(f" {EXACT}")
            for line in tenant_lines("shop")
        )
    )
    return enter(scene, "shop")


@pytest.mark.parametrize("kind", ["exact", "adopted", "undeclared"])
def test_program_opens_the_registered_mailbox(scene: BrokersWithUsers, kind: str) -> None:
    shop = enter_shop(scene, kind)
    for name in NAMES:
        address = register(scene, shop, name=name)
        assert call(shop, "AGENT.RESOLVE", name=name)["mail_address"] == address
        assert (
            good(call(shop, "MAILBOX.CREATE", name=address_of(name), agent=name))["mail_address"]
            == address
        )


def test_registration_keeps_a_chosen_mailbox(scene: BrokersWithUsers) -> None:
    shop = enter_shop(scene, "exact")
    register(scene, shop, name="tax-advisor", mailbox="chosen")
    assert register(scene, shop, name="tax-advisor") == "chosen"


def test_outsider_gets_the_address_of_the_full_name(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"), "boss may manage $agents.>")
    assert register(scene, scene.connect(BOSS_KEY), name="shop.tax-advisor") == address_of(
        "shop.tax-advisor"
    )


def test_leases_stay_in_their_tenant_and_go_with_it(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop", "bank"), "boss may manage $access")
    shop, bank, lease = enter(scene, "shop"), enter(scene, "bank"), "a" * 16
    register(scene, shop, name="clerk", instance="one", heartbeat=10)
    assert shop.request(
        "$mq9.AI.AGENT.REPORT", {"name": "clerk", "instance": "one"}, header_block(lease=lease)
    )["leased"]

    def count(client: NatsClient) -> Any:
        client.publish("$mq9.AI.AGENT.KEEPALIVE", {"lease": lease}, client.inbox)
        scene.host.advance(1)
        return json.loads(client.take()[0].payload)["agents"]

    assert (count(shop), count(bank)) == (1, 0)
    boss = scene.connect(BOSS_KEY)
    for slot in range(SLOTS):
        good(call(boss, f"TENANT.STATE.{slot}", name="shop", remove=True))
    assert (count(shop), stored(scene.host)) == (0, [])
