"""An agent is online only while it can work, and may. Its mailbox keeps its settings."""

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import AGENT_GONE_S, AGENT_RECONNECT_S
from mq9.testing.broker import InProcessClient, header_block
from tests.registry.brokers_with_registry import BrokersWithRegistry, Reply, open_site
from tests.support.stored_keys import data_keys
from tests.support.tenants import enter, tenant_lines

LEASE = "a" * 16
TOKEN = "t" * 26


def start(
    site: BrokersWithRegistry, name: str = "ada", lease: str = LEASE, **fields: object
) -> InProcessClient:
    """A program as the mq9 clients are."""
    client = site.host.client()
    body = {"name": name, "instance": lease[:4], "heartbeat": 10, "ttl": 86_400, **fields}
    assert site.call(client, "AGENT.REGISTER", body, header_block(lease=lease))["leased"]
    return client


def stop(site: BrokersWithRegistry, client: InProcessClient, name: str = "ada") -> None:
    body = {"name": name, "instance": LEASE[:4], "mailbox": name}
    assert not site.call(client, "AGENT.UNREGISTER", body)["error"]


def keep_alive(site: BrokersWithRegistry, client: InProcessClient, lease: str = LEASE) -> None:
    client.publish("AGENT.KEEPALIVE", {"lease": lease})
    site.advance(0.5)
    client.received.clear()


def status(site: BrokersWithRegistry, name: str = "ada") -> str:
    return site.agents(status="any")[name]["status"]


def exclude(
    site: BrokersWithRegistry, kind: str, client: InProcessClient | None = None, **fields: str
) -> Reply:
    body = {"name": "ada", "exclusion": kind, **fields}
    return site.call(client or site.host.client(), "AGENT.EXCLUDE", body)


@pytest.mark.parametrize("has_kept_alive", [False, True])
def test_a_closed_connection_is_offline_soon(
    site: BrokersWithRegistry, has_kept_alive: bool
) -> None:
    client = start(site)
    if has_kept_alive:
        keep_alive(site, client)
    client.close()
    site.advance(AGENT_RECONNECT_S - 1)
    assert status(site) == "online"
    site.advance(2)
    assert (status(site), site.agents()) == ("offline", {})
    keep_alive(site, site.host.client())
    assert status(site) == "online"


@pytest.mark.parametrize("how", ["reconnect", "late close", "sent away", "second instance"])
def test_an_agent_that_continues_stays_online(site: BrokersWithRegistry, how: str) -> None:
    old = start(site)
    keep_alive(site, old)
    if how == "late close":
        keep_alive(site, site.host.client())
    elif how == "second instance":
        start(site, lease="b" * 16)
    rows, old.presence.is_sent_away = site.rows(), how == "sent away"
    old.close()
    site.advance(1)
    if how == "reconnect":
        keep_alive(site, site.host.client())
    site.advance(2 * AGENT_RECONNECT_S)
    assert (status(site), site.rows()) == ("online", rows)


def report_after(
    site: BrokersWithRegistry, client: InProcessClient, *gaps_s: float, **fields: str
) -> None:
    for gap_s in gaps_s:
        site.advance(gap_s)
        assert not site.call(client, "AGENT.REPORT", {"name": "ada", **fields})["error"]


def test_regular_reports_that_stop_mean_offline(site: BrokersWithRegistry) -> None:
    client = site.host.client()
    site.register("ada", client=client)
    report_after(site, client, 2, 2, 3, 2)
    site.advance(55)
    assert status(site) == "online"
    site.advance(10)
    assert status(site) == "offline"
    site.fail_over()
    assert status(site) == "offline"
    report_after(site, site.host.client(), 1)
    assert status(site) == "online"


@pytest.mark.parametrize("gaps_s", [(1, 1), (0.1,) * 6, (1, 9, 1, 5, 1)])
def test_other_reports_promise_nothing(
    site: BrokersWithRegistry, gaps_s: tuple[float, ...]
) -> None:
    client = site.host.client()
    site.register("ada", client=client)
    report_after(site, client, *gaps_s)
    site.advance(70)
    assert status(site) == "online"


@pytest.mark.parametrize("kind", ["excluded", "revoked"])
def test_an_exclusion_lasts_until_it_is_undone(site: BrokersWithRegistry, kind: str) -> None:
    assert exclude(site, kind)["code"] == "AGENT_NOT_FOUND"
    client = start(site)
    assert not exclude(site, kind)["error"]
    report_after(site, client, 1, status="online", state="active")
    assert not site.agents()
    site.call(client, "AGENT.UNREGISTER", {"name": "ada"})
    site.fail_over()
    start(site, state="active")
    [shown] = site.agents(status="any", state="revoked" if kind == "revoked" else "").values()
    assert (site.agents(), shown["exclusion"], shown["status"]) == ({}, kind, "unavailable")
    assert not exclude(site, "none")["error"]
    assert list(site.agents()) == ["ada"]
    assert exclude(site, "paused")["code"] == "INVALID_REQUEST"


def test_loaded_card_without_heartbeats_stays_excluded(site: BrokersWithRegistry) -> None:
    site.register("ada", "bob")
    assert not exclude(site, "excluded")["error"]
    site.fail_over()
    assert list(site.agents()) == ["bob"]


def test_an_agent_cannot_undo_its_exclusion(site: BrokersWithRegistry) -> None:
    site.grant("eve may manage $agents.ada", "boss may manage, receive $agents.>")
    eve, boss = site.client(), site.client("boss")
    site.register("ada", client=eve)
    assert [exclude(site, kind, eve)["error"] for kind in ("excluded", "none")] == ["", ""]
    assert not exclude(site, "revoked", boss)["error"]
    assert {exclude(site, kind, eve)["code"] for kind in ("excluded", "none")} == {"FORBIDDEN"}


def test_only_the_owner_excludes_a_private_agent(site: BrokersWithRegistry) -> None:
    site.register("ada", mailbox=f"ada~{TOKEN}")
    assert exclude(site, "excluded")["code"] == "FORBIDDEN"
    assert not exclude(site, "excluded", mailbox=f"ada~{TOKEN}")["error"]


def test_a_tenant_excludes_only_its_own_agent(site: BrokersWithRegistry) -> None:
    site.grant(*tenant_lines("acme"), "boss may manage $agents.>")
    site.register("ada", "acme.ada", client=site.client("boss"))
    reply = enter(site, "acme").request(
        "$mq9.AI.AGENT.EXCLUDE", {"name": "ada", "exclusion": "excluded"}
    )
    assert (reply["error"], list(site.agents())) == ("", ["ada"])


@pytest.mark.parametrize("is_own", [False, True])
def test_a_state_from_another_client_outlasts_a_restart(
    site: BrokersWithRegistry, is_own: bool
) -> None:
    client = start(site)
    report_after(site, client, 1, state="revoked", **({"instance": LEASE[:4]} if is_own else {}))
    stop(site, client)
    start(site)
    assert bool(site.agents()) == is_own


def test_a_successor_gets_the_work_after_a_while() -> None:
    with open_site("server") as site:
        stop(site, start(site, description="Translates French contracts"))
        site.register(
            "bob", description="Translates French and German texts, and reviews contracts"
        )

        def route(**filters: object) -> Reply:
            header = header_block(capability="translates French contracts", **filters)
            return site.call(site.host.client(), "AGENT.ROUTE", {}, header)

        site.host.clock.advance(AGENT_GONE_S - 1)
        before = route()
        assert before.get("agent") != "ada"
        site.host.clock.advance(2)
        assert route()["agent"] == "bob"
        exclude(site, "excluded", name="bob")
        assert route()["code"] == "NO_AGENT"
        assert route(agent_filter='{"wait_for_offline":true}')["agent"] == "ada"


def settings_of(site: BrokersWithRegistry) -> tuple[int, str]:
    info = site.host.client().command("MAILBOX.INFO.ada")
    return info["max_deliver"], info["dead_letter"]


@pytest.mark.parametrize("end", ["removed", "removed while read", "expired", "failover"])
def test_a_recreated_mailbox_keeps_its_settings(site: BrokersWithRegistry, end: str) -> None:
    client = site.host.client()
    client.command(
        "MAILBOX.CREATE", {"name": "ada", "ttl": 5, "max_deliver": 2, "dead_letter": "dead"}
    )
    site.register("ada")
    if end == "removed while read":
        client.publish("MSG.FETCH.ada", {"group_name": "g", "config": {"max_wait_ms": 1000}})
        site.advance(0)
    if end != "expired":
        assert not client.command("MAILBOX.REMOVE.ada")["error"]
    site.advance(10)
    if end == "failover":
        site.fail_over()
    assert settings_of(site) == (2, "dead")


def test_former_settings_need_an_agent_of_that_time(site: BrokersWithRegistry) -> None:
    client = site.host.client()
    for name in ("ada", "nobody"):
        client.command("MAILBOX.CREATE", {"name": name, "max_deliver": 2, "dead_letter": "dead"})
        client.command(f"MAILBOX.REMOVE.{name}")
    site.host.clock.advance(0.01)
    site.register("ada")
    assert settings_of(site) == (0, "")
    site.advance(2)
    assert not data_keys(site.host.broker.store, Table.STEP)
