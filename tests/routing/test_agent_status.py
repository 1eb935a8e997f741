"""The status of an agent, and of its waiting tasks, shows its pause and its successor."""

from collections.abc import Iterator

import pytest

from tests.registry.brokers_with_registry import open_site
from tests.routing.fleet import Reply
from tests.routing.shop import Shop
from tests.support.tenants import enter, tenant_lines

pytestmark = pytest.mark.slow


@pytest.fixture(params=["server", "cluster"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    with open_site(request.param) as site:
        yield Shop(site)


def listed(shop: Shop, field: str) -> Reply:
    agents = shop.call("AGENT.DISCOVER", status="any", pauses=True)["agents"]
    return {each["name"]: each[field] for each in agents if field in each}


def test_list_shows_a_pause_while_it_lasts(shop: Shop) -> None:
    pauses = {
        name: shop.call(f"MAILBOX.PAUSE.{name}", reason="incident", duration=duration)[
            "delivery_pause"
        ]
        for name, duration in (("old", 5), ("ordering", 0))
    }
    assert listed(shop, "delivery_pause") == pauses
    shop.site.host.advance(6)
    assert listed(shop, "delivery_pause").keys() == {"ordering"}
    shop.call("MAILBOX.RESUME.ordering")
    assert listed(shop, "delivery_pause") == listed(shop, "pause_unknown") == {}


def test_reason_of_a_pause_needs_a_grant_for_the_mailbox(shop: Shop) -> None:
    for name in ("old", "ordering"):
        shop.call(f"MAILBOX.PAUSE.{name}", reason="incident")
    shop.site.grant("eve may receive $agents", "eve may send old")
    shop.site.log_in(shop.client)
    reasons = {name: each["reason"] for name, each in listed(shop, "delivery_pause").items()}
    assert reasons == {"old": "incident", "ordering": ""}


@pytest.mark.parametrize(("old", "new"), [("old", "ordering"), ("ordering", "old")])
def test_task_by_name_says_which_agent_has_replaced_its_own(shop: Shop, old: str, new: str) -> None:
    shop.call("AGENT.EXCLUDE", name=old, exclusion="replaced", successor=new)
    task = shop.client.send(old, b"work", task="new")["task"]

    def waiting() -> Reply:
        return shop.call(f"TASK.GET.{old}.{task}", why=True)["waiting"]

    assert listed(shop, "successor") == {old: new}
    assert (waiting()["code"], waiting()["successor"]) == ("no_worker", new)
    assert f"replaced by {new}" in waiting()["text"]
    shop.call("AGENT.EXCLUDE", name=old, exclusion="none")
    shop.site.host.advance(10)
    assert listed(shop, "successor") == {}
    assert waiting() == {"code": "no_worker", "text": "no worker asks for work"}


def test_hidden_successor_is_not_named(shop: Shop) -> None:
    shop.call("AGENT.EXCLUDE", name="old", exclusion="replaced", successor="ordering")
    shop.site.grant("eve may receive $agents.old", "eve may send old")
    eve = shop.site.log_in(shop.client)
    task = eve.send("old", b"work", task="new")["task"]
    waiting = shop.call(f"TASK.GET.old.{task}", why=True)["waiting"]
    assert "replaced by another agent" in waiting["text"]
    assert "ordering" not in str(waiting)
    assert listed(shop, "successor") == {}


def test_tenant_reads_its_own_names(shop: Shop) -> None:
    shop.add("acme.old", "Cancels orders")
    shop.call("AGENT.EXCLUDE", name="acme.old", exclusion="replaced", successor="acme.new")
    task = shop.client.send("acme.old", b"work", task="new")["task"]
    shop.site.grant(*tenant_lines("acme"))
    tenant = enter(shop.site, "acme")
    waiting = tenant.request(f"$mq9.AI.TASK.GET.old.{task}", {"why": True})["waiting"]
    assert (waiting["successor"], "acme" in waiting["text"]) == ("new", False)
