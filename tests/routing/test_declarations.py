"""A REGISTER declares which agent it replaces, or that its own is temporary."""

import json
from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import pytest

from mq9.testing.broker import InProcessClient, header_block
from tests.registry.brokers_with_registry import open_site
from tests.routing.fleet import Reply, header_of, verdicts
from tests.routing.shop import NEED, TTL_S, Shop
from tests.support.tenants import enter, tenant_lines

pytestmark = pytest.mark.slow


@pytest.fixture(params=["server", "cluster"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    with open_site(request.param) as site:
        yield Shop(site)


def replacing(name: str = "old", **more: str) -> bytes:
    return header_block(replaces=json.dumps({"name": name, **more}))


def start(
    shop: Shop, name: str, header: bytes, client: InProcessClient | None = None, **card: Any
) -> Reply:
    card = {"name": name, "description": "Voids orders", **card}
    return shop.site.call(client or shop.client, "AGENT.REGISTER", card, header)


def fail_over(shop: Shop) -> None:
    shop.site.fail_over()
    shop.client = shop.site.host.client()


@pytest.mark.parametrize("how", ["running", "stopped", "expired"])
def test_new_version_gets_requests_and_waiting_tasks(shop: Shop, how: str) -> None:
    sent = shop.submit()
    if how != "running":
        shop.leave(how)
    shop.call("MAILBOX.CREATE", name="new")
    assert start(shop, "new", replacing())["replaced"]
    assert shop.route()["agent"] == "new"
    fail_over(shop)
    shop.check_tasks()
    assert (shop.route()["agent"], shop.status(sent)["moved_to"]) == ("new", "new")
    assert start(shop, "new", replacing())["replaced"]


def test_versions_form_a_chain_and_roll_back(shop: Shop) -> None:
    """In a cluster, these names have different leaders."""
    for new, old in (("v2", "old"), ("v3", "v2"), ("v4", "v3"), ("v3", "v4"), ("v4", "v3")):
        assert start(shop, new, replacing(old))["replaced"]
        assert shop.route()["agent"] == new
    assert start(shop, "v2", replacing())["replaced"]  # Its restart takes nothing back.
    assert shop.route()["agent"] == "v4"


def test_rollback_over_many_versions(shop: Shop) -> None:
    for old, new in pairwise(["old", *(f"v{number}" for number in range(12))]):
        address = f"{new}~{'t' * 32}"
        header = replacing(old, mailbox=f"{old}~{'t' * 32}")
        assert start(shop, new, header, mailbox=address)["replaced"]
    assert shop.route()["agent"] == "v11"
    assert start(shop, "old", replacing("v11", mailbox=address), description=NEED)["replaced"]
    assert shop.route()["agent"] == "old"


def test_retry_after_a_failover_completes_the_replacement(shop: Shop) -> None:
    """The new leader finds the registration and its recorded reply, but no exclusion."""
    header = header_block(replaces='{"name":"old"}', request_id="0123456789abcdef")
    start(shop, "new", header)
    shop.call("AGENT.EXCLUDE", name="old", exclusion="none")
    fail_over(shop)
    assert shop.route()["agent"] == "old"
    assert start(shop, "new", header)["replaced"]
    assert shop.route()["agent"] == "new"


def test_excluded_agent_replaces_nobody(shop: Shop) -> None:
    start(shop, "new", replacing())
    shop.call("AGENT.EXCLUDE", name="old", exclusion="none")
    shop.call("AGENT.EXCLUDE", name="new", exclusion="excluded")
    assert start(shop, "new", replacing())["replaced"] is False
    assert shop.route()["agent"] == "old"


def test_private_agent_is_replaced_only_by_its_owner(shop: Shop) -> None:
    address = f"private~{'t' * 32}"
    shop.site.register("private", mailbox=address)
    for header in (replacing("private"), replacing("private", mailbox=f"private~{'x' * 32}")):
        assert start(shop, "new", header)["code"] == "FORBIDDEN"
    assert "new" not in verdicts(shop.route())
    assert start(shop, "new", replacing("private", mailbox=address))["replaced"]


def test_replacement_needs_the_grant_for_the_old_name(shop: Shop) -> None:
    site, own = shop.site, "eve may manage $agents.new"
    site.grant(own)
    assert start(shop, "new", replacing(), site.client())["code"] == "FORBIDDEN"
    assert "new" not in verdicts(shop.route())
    site.grant(own, "eve may manage $agents.old", "boss may manage $agents.>")
    assert start(shop, "new", replacing(), site.client())["replaced"]

    # A later decision of the operator stays, and the agent can still start.
    decision = {"name": "old", "exclusion": "replaced", "successor": "ordering"}
    assert site.call(site.client("boss"), "AGENT.EXCLUDE", decision)["known"]
    assert start(shop, "new", replacing(), site.client())["replaced"] is False
    assert shop.route()["agent"] == "ordering"


def test_tenant_replaces_its_own_agent(shop: Shop) -> None:
    shop.add("acme.old", "Cancels orders")
    shop.site.grant(*tenant_lines("acme"))
    client = enter(shop.site, "acme")
    card = {"name": "new", "description": "Voids orders"}
    client.publish("$mq9.AI.AGENT.REGISTER", card, client.inbox, header=replacing())
    shop.site.host.loop.run_until(lambda: bool(client.take()))
    assert shop.route(agent_filter='{"prefix":"acme."}')["agent"] == "acme.new"
    assert shop.route()["agent"] == "old"


def test_wrong_declaration_registers_nothing(shop: Shop) -> None:
    wrong = [header_block(replaces=each) for each in ("old", "[]", '{"mailbox":"old"}')]
    both = header_block(replaces='{"name":"old"}', temporary="1")
    for header in (*wrong, both, replacing("new"), header_block(temporary="maybe")):
        assert start(shop, "new", header)["code"] == "INVALID_HEADER"
    assert "new" not in verdicts(shop.route())


def test_fields_of_a_card_declare_nothing(shop: Shop) -> None:
    assert "temporary" not in start(shop, "new", b"", replaces="old", temporary=True)
    assert shop.route()["agent"] == "old"


@pytest.mark.parametrize("how", ["stopped", "unregistered", "silent", "expired"])
def test_temporary_agent_leaves_no_card_and_no_task(shop: Shop, how: str) -> None:
    card = {"description": "Cancels orders", "instance": "1", "heartbeat": 10, "ttl": TTL_S}
    assert start(shop, "old", header_block(temporary="1"), **card)["temporary"]
    sent = shop.submit()
    fail_over(shop)
    shop.leave(how)
    assert verdicts(shop.route(wait_for_offline=True)) == {"ordering": "chosen"}
    assert shop.status(sent)["moved_to"] == "ordering"


def test_temporary_instance_does_not_end_a_lasting_agent(shop: Shop) -> None:
    card = {"description": "Cancels orders", "instance": "2", "heartbeat": 10, "ttl": TTL_S}
    start(shop, "old", header_block(temporary="1"), **card)
    shop.call("AGENT.UNREGISTER", name="old", mailbox="old", instance="2")
    shop.leave("stopped")
    assert shop.call("AGENT.SEND", header_of(NEED))["code"] == "NO_AGENT"
