"""No name of a tenant is a name outside it, or a second name inside it."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pamqp.commands import Queue

from broker_node.access.rules.policy import Policy
from broker_node.access.rules.quotas import size_for_line
from mq9.access.tenants import RESERVED, Names, first_word, tenant_with_mail_of
from mq9.errors import Mq9Error
from mq9.protocol.agent_names import address_of, dead_letter_address, hashed_address
from mq9.testing.broker import header_block
from tests.access.tenant_clients import call, register
from tests.mailbox.mailbox_with_users import good
from tests.protocols.amqp.simulated import Port
from tests.support.later import BOSS_KEY, BrokersWithUsers
from tests.support.tenants import (
    enter,
    key_of,
    scene,  # noqa: F401  # a fixture
    tenant_lines,
)

# ruff: noqa: F811  # the tests use the fixture

_tenants = st.sampled_from(["shop", "shop2", "s"])
_names = st.lists(
    st.sampled_from(["shop", "shop2", "s", "2", ".", "shop.", "-", " ", "_", "é"]),
    min_size=1,
    max_size=5,
).map("".join)


@pytest.mark.slow
@given(_tenants, _names, _tenants, _names)
def test_the_mapping_is_one_to_one(
    tenant: str, name: str, other_tenant: str, other_name: str
) -> None:
    names = Names(f"{tenant}.", is_exact=True)
    full = names.full(name)
    assert (first_word(full), names.short(full)) == (tenant, name)
    assert (full == Names(f"{other_tenant}.", is_exact=True).full(other_name)) == (
        (tenant, name) == (other_tenant, other_name)
    )


@pytest.mark.slow
@given(_names)
def test_each_mailbox_of_an_agent_is_in_its_tenant_or_is_refused(name: str) -> None:
    for address in (address_of(name), dead_letter_address(address_of(name))):
        assert first_word(address) in ("", first_word(name.strip()), tenant_with_mail_of(name))


def test_a_name_that_begins_like_the_tenant_is_another_name(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"))
    shop, boss = enter(scene, "shop"), scene.connect(BOSS_KEY)
    for name in ("orders", "shop.orders"):
        assert call(shop, "MAILBOX.CREATE", name=name)["mail_address"] == name
    good(call(shop, "MSG.SEND.shop.orders"))
    assert [
        call(boss, f"MAILBOX.INFO.{each}")["messages"]
        for each in ("shop.orders", "shop.shop.orders")
    ] == [0, 1]
    assert call(shop, "MAILBOX.MATCH", pattern="shop.>")["addresses"] == ["shop.orders"]
    program = Port(scene)(key_of("shop"))
    assert [
        program.call(Queue.Declare(queue=name, passive=True)).message_count
        for name in ("orders", "shop.orders")
    ] == [0, 1]


def test_headers_have_the_names_of_the_program(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"))
    shop = enter(scene, "shop")
    good(call(shop, "MAILBOX.CREATE", name="shop.talk"))
    good(call(shop, "MAILBOX.CREATE", name="shop.jobs", dead_letter="failed"))
    good(
        shop.request(
            "$mq9.AI.MSG.SEND.shop.jobs", b'{"mq9-to": "shop.x"}', header_block(session="shop.talk")
        )
    )
    shop.publish(
        "$mq9.AI.MSG.FETCH.shop.jobs", {"group_name": "g", "config": {"window": 1}}, shop.inbox
    )
    [delivery] = shop.take()
    assert b"mq9-session: shop.talk\r\n" in delivery.header
    shop.publish(delivery.reply.decode(), b"+TERM")
    scene.host.loop.advance(1)
    [letter] = call(shop, "MSG.FETCH.failed", deliver="earliest", encoding="text")["messages"]
    [copy] = call(shop, "MSG.QUERY.shop.talk", encoding="text")["messages"]
    assert letter["headers"]["mq9-dead-letter-from"] == copy["headers"]["mq9-to"] == "shop.jobs"
    assert b"mq9-to: shop.jobs\r\n" in bytes(copy["header"])
    assert letter["payload"] == '{"mq9-to": "shop.x"}'


def test_a_context_has_the_names_of_the_program(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"))
    shop, text = enter(scene, "shop"), '{"id":1,"to":"shop.x"}'
    for name in ("talk", "jobs"):
        good(call(shop, "MAILBOX.CREATE", name=name))
    good(shop.request("$mq9.AI.MSG.SEND.jobs", text.encode(), header_block(session="talk")))
    scene.host.loop.advance(1)
    shop.publish(
        "$mq9.AI.MSG.SEND.jobs", b"next", shop.inbox, header_block(session="talk", context="4096")
    )
    scene.host.loop.run_until(lambda: bool(shop.wire.flushed))
    [earlier] = json.loads(call(shop, "MSG.QUERY.jobs")["messages"][-1]["headers"]["mq9-context"])[
        "messages"
    ]
    assert (earlier["to"], "shop.x" in earlier["text"]) == ("jobs", True)


def test_a_tenant_reads_the_file_of_a_sender_outside_it(scene: BrokersWithUsers) -> None:
    scene.grant(*tenant_lines("shop"))
    shop, boss, number = enter(scene, "shop"), scene.connect(BOSS_KEY), "1" * 32
    good(call(shop, "MAILBOX.CREATE", name="jobs"))
    good(
        boss.request("$mq9.AI.OBJECT.PUT.shop.jobs", b"data", header_block(object=number, part="0"))
    )
    reference = {
        "$object": {"id": number, "mailbox": "shop.jobs", "size": 4, "parts": 1, "sha256": "0" * 64}
    }
    good(boss.request("$mq9.AI.MSG.SEND.shop.jobs", reference, header_block(object=f"{number} 1")))
    assert call(shop, "OBJECT.GET.shop.jobs", id=number, part=0)["data"] == "ZGF0YQ=="
    assert call(shop, "OBJECT.GET.shop.jobs", id="2" * 32, part=0)["code"] == "OBJECT_NOT_FOUND"


@pytest.mark.parametrize("agent", ["billing-desk", "Billing Desk", "billing"])
def test_no_agent_outside_a_tenant_gets_a_mailbox_in_it(
    scene: BrokersWithUsers, agent: str
) -> None:
    scene.grant(*tenant_lines("billing"), "boss may manage $agents.>")
    boss, address = scene.connect(BOSS_KEY), address_of(agent)
    reply = call(
        boss, "MAILBOX.CREATE", name=address, agent=agent, dead_letter=dead_letter_address(address)
    )
    assert "the tenant billing could read the mail" in reply["error"]
    if address != agent:
        assert (
            "the tenant billing could read the mail"
            in call(boss, "AGENT.REGISTER", name=agent)["error"]
        )
        good(
            call(
                enter(scene, "billing"),
                "MAILBOX.CREATE",
                name=hashed_address(agent).removeprefix("billing."),
            )
        )
        assert call(boss, "AGENT.RESOLVE", name=agent)["code"] == "MAILBOX_NOT_FOUND"


def test_an_agent_that_collides_already_keeps_its_mailbox(scene: BrokersWithUsers) -> None:
    scene.grant("boss may manage $access")
    boss, address = scene.connect(BOSS_KEY), address_of("billing-desk")
    good(call(boss, "MAILBOX.CREATE", name=address, agent="billing-desk"))
    scene.grant("tenant billing", "boss may manage $access")
    good(call(boss, "MAILBOX.CREATE", name=address, agent="billing-desk", exist_ok=True))
    assert call(boss, "AGENT.RESOLVE", name="billing-desk")["mail_address"] == address
    replies = [
        good(call(boss, f"TENANT.STATE.{slot}", name="billing", remove=True)) for slot in range(8)
    ]
    assert {"billing-desk": [address, f"{address}.dead"]} in [
        each["collisions"] for each in replies
    ]
    good(call(boss, f"MAILBOX.INFO.{address}"))


def test_an_agent_without_a_mailbox_collides_too(scene: BrokersWithUsers) -> None:
    scene.grant("boss may manage $access", "boss may manage $agents.>")
    boss = scene.connect(BOSS_KEY)
    for name in ("Billing Desk", "billing.Own Agent"):
        assert not register(scene, boss, name=name)
    replies = [good(call(boss, f"TENANT.STATE.{slot}", name="billing")) for slot in range(8)]
    assert {agent for each in replies for agent in each["collisions"]} == {"Billing Desk"}


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("tenant acme-eu", "for example acmeeu"),
        ("tenant amq prefix=always", "AMQP"),
        ("tenant acme prefix", "write tenant NAME"),
    ],
)
def test_a_wrong_line_names_its_cause(line: str, cause: str) -> None:
    with pytest.raises(Mq9Error, match=f"line 1: .*{cause}"):
        Policy(line)


def test_an_existing_tenant_keeps_a_reserved_name() -> None:
    assert Policy("\n".join(f"tenant {name}" for name in RESERVED)).tenants == RESERVED.keys()


def test_sizes_as_people_write_them() -> None:
    written = ("10GB", "10 gb", "10GiB", "1.5GiB", "500M", "2mi", "4096", "12 B")
    assert list(map(size_for_line, written)) == [
        *["10000000000"] * 2,
        "10GiB",
        "1536MiB",
        "500000000",
        "2MiB",
        "4096",
        "12",
    ]
    for text in ("", "ten", "-1GB", "1,5GB", "10PB"):
        with pytest.raises(Mq9Error, match="is no size"):
            size_for_line(text)
    with pytest.raises(Mq9Error, match=r"line 1: bytes needs .*GiB"):
        Policy("limit anna bytes=10GB")
