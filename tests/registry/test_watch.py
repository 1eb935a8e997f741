"""A watch gets a snapshot and then the changes, and is right again after any interruption."""

import json
from typing import Any

import pytest

from broker_node.access.rules.principal import NO_ACCOUNT
from mq9.common.config.limits import RECLAIM_TICK_S, WATCH_PAGE_BYTES, WATCH_PAGE_ITEMS
from mq9.testing.broker import InProcessClient
from tests.registry.brokers_with_registry import BrokersWithRegistry, Reply, open_site
from tests.support.tenants import enter, tenant_lines

NAMES = ["ada", "bob", "cleo", "dan"]
ANNOUNCED_S = 3 * RECLAIM_TICK_S


class Watcher:
    """Keeps a copy of what it watches, as a program does."""

    def __init__(
        self,
        site: BrokersWithRegistry,
        noun: str = "AGENT",
        client: InProcessClient | None = None,
        **body: Any,
    ) -> None:
        self.site, self.command, self.body = site, f"{noun}.WATCH", body
        self.field, self.key = (
            ("agents", "name") if noun == "AGENT" else ("mailboxes", "mail_address")
        )
        self.client = client or site.host.client()
        self.known: dict[str, Reply] = {}
        self.snapshots = 0
        self.catch_up()

    def apply(self, reply: Reply) -> list[str]:
        assert not reply["error"], reply
        self.body["after"] = reply["cursor"]
        if reply.get("snapshot"):
            self.known, self.snapshots = {}, self.snapshots + 1
        changed = {each[self.key]: each for each in reply[self.field]}
        self.known |= changed
        for name in reply["removed"]:
            self.known.pop(name, None)
        return [*changed, *reply["removed"]]

    def catch_up(self) -> list[str]:
        """The names that the replies contain."""
        self.site.advance(ANNOUNCED_S)
        names: list[str] = []
        while more := self.apply(self.site.call(self.client, self.command, self.body)):
            names += more
        return sorted(names)

    def wait(self) -> bytes:
        subject = self.client.publish(self.command, self.body | {"max_wait_ms": 5000})
        self.site.advance(ANNOUNCED_S)
        return subject


def create(site: BrokersWithRegistry, *names: str, **fields: Any) -> None:
    client = site.host.client()
    for name in names:
        assert client.command("MAILBOX.CREATE", {"name": name, "public": True, **fields})["is_new"]


def test_a_snapshot_and_then_each_change(site: BrokersWithRegistry) -> None:
    site.register(*NAMES, description="Pays")
    watcher, other = Watcher(site), site.host.client()
    assert sorted(watcher.known) == NAMES
    site.register("ada", description="Refunds")
    site.register("eva", heartbeat=10, ttl=60)
    site.call(other, "AGENT.REPORT", {"name": "bob", "status": "busy"})
    site.call(other, "AGENT.UNREGISTER", {"name": "cleo"})
    assert watcher.catch_up() == ["ada", "bob", "cleo", "eva"]
    assert sorted(watcher.known) == ["ada", "bob", "dan", "eva"]
    assert (watcher.known["ada"]["description"], watcher.known["bob"]["status"]) == (
        "Refunds",
        "busy",
    )
    site.advance(30)
    assert (watcher.catch_up(), watcher.known["eva"]["status"]) == (["eva"], "offline")
    site.advance(30)
    assert (watcher.catch_up(), "eva" in watcher.known, watcher.snapshots) == (["eva"], False, 1)


def test_a_server_does_not_repeat_its_snapshot() -> None:
    with open_site("server") as site:
        site.register("ada")
        client = site.host.client()
        cursor = client.command("AGENT.WATCH")["cursor"]
        site.advance(ANNOUNCED_S)
        assert client.command("AGENT.WATCH", {"after": cursor})["agents"] == []


def test_a_closed_connection_returns_its_place(site: BrokersWithRegistry) -> None:
    site.grant("eve may receive $agents")
    watcher = Watcher(site, client=site.client())
    watcher.wait()
    watcher.client.account = NO_ACCOUNT  # as a session does before it closes
    watcher.client.close()
    assert not site.host.broker.watches._places.of("eve")


def test_a_request_waits_for_a_change_that_it_sees(site: BrokersWithRegistry) -> None:
    watcher = Watcher(site, prefix="team.")
    subject = watcher.wait()
    site.register("other")
    site.advance(ANNOUNCED_S)
    assert not watcher.client.decode(subject)
    site.register("team.ada")
    site.advance(ANNOUNCED_S)
    assert watcher.apply(watcher.client.decode(subject)) == ["team.ada"]
    subject = watcher.wait()
    site.advance(5)
    assert watcher.apply(watcher.client.decode(subject)) == []


def test_heartbeats_are_no_change_and_write_nothing(site: BrokersWithRegistry) -> None:
    site.register(*NAMES, heartbeat=10)
    agent = site.host.client()

    def beat() -> None:
        for name in NAMES:
            site.call(agent, "AGENT.REPORT", {"name": name})
        site.advance(5)

    beat()
    watcher, rows = Watcher(site), site.rows()
    for _ in range(8):
        beat()
        assert watcher.catch_up() == []
    assert site.rows() == rows


@pytest.mark.parametrize("noun", ["AGENT", "MAILBOX"])
def test_right_again_after_a_failover(site: BrokersWithRegistry, noun: str) -> None:
    site.register("stays")
    site.register("ends", ttl=8)
    create(site, "stays")
    create(site, "ends", ttl=8)
    watcher = Watcher(site, noun)
    assert sorted(watcher.known) == ["ends", "stays"]
    site.host.clock.advance(10)
    site.fail_over()
    watcher.client = site.host.client()
    watcher.catch_up()
    assert (list(watcher.known), watcher.snapshots) == (["stays"], 2)


@pytest.mark.slow
def test_changes_between_the_pages_of_a_snapshot(site: BrokersWithRegistry) -> None:
    names = [f"agent{number:03}" for number in range(WATCH_PAGE_ITEMS + 5)]
    site.register(*names)
    watcher = Watcher(site)
    first = site.call(watcher.client, "AGENT.WATCH", {})
    assert (watcher.apply(first), first["more"]) == (names[:WATCH_PAGE_ITEMS], True)
    site.register("aaa")
    site.call(watcher.client, "AGENT.UNREGISTER", {"name": names[0]})
    watcher.catch_up()
    assert sorted(watcher.known) == ["aaa", *names[1:]]


@pytest.mark.slow
def test_large_cards_take_several_replies(site: BrokersWithRegistry) -> None:
    watcher = Watcher(site)
    site.register(*NAMES, blob=[1] * 10, padding="\t" * (WATCH_PAGE_BYTES // 8))
    site.advance(ANNOUNCED_S)
    assert 0 < len(watcher.apply(site.call(watcher.client, "AGENT.WATCH", watcher.body))) < 4
    watcher.catch_up()
    assert sorted(watcher.known) == sorted(Watcher(site).known) == NAMES


def test_a_watch_that_is_far_behind_gets_a_snapshot(site: BrokersWithRegistry) -> None:
    site.host.broker.directory.changes.limit = 2
    watcher = Watcher(site, "MAILBOX")
    create(site, *NAMES, desc="Alerts")
    site.host.client().command("MAILBOX.CREATE", {"name": "not.public"})
    assert (watcher.catch_up(), watcher.snapshots) == (NAMES, 2)
    site.host.client().command("MAILBOX.REMOVE.ada")
    assert (watcher.catch_up(), watcher.snapshots) == (["ada"], 2)
    assert watcher.known["bob"] == {"mail_address": "bob", "desc": "Alerts", "ttl": 0}


def test_grants_apply_also_when_they_change(site: BrokersWithRegistry) -> None:
    site.grant(
        "eve may receive $agents.ada", "eve may receive $agents.bob", "boss may manage $agents.>"
    )
    boss = site.client("boss")
    site.register(*NAMES, client=boss)
    watcher = Watcher(site, client=site.client())
    site.call(boss, "AGENT.UNREGISTER", {"name": "dan"})
    assert (sorted(watcher.known), watcher.catch_up()) == (["ada", "bob"], [])
    assert watcher.client.command("MAILBOX.WATCH")["code"] == "FORBIDDEN"

    subject = watcher.wait()
    site.grant("eve may receive $agents.cleo", "boss may manage $agents.>")
    site.log_in(watcher.client)
    site.register("ada", client=site.client("boss"), description="A secret")
    site.advance(ANNOUNCED_S)
    assert watcher.apply(watcher.client.decode(subject)) == list(watcher.known) == ["cleo"]


@pytest.mark.parametrize(("noun", "field"), [("AGENT", "agents"), ("MAILBOX", "mailboxes")])
def test_a_tenant_sees_its_own_short_names(
    site: BrokersWithRegistry, noun: str, field: str
) -> None:
    site.grant(*tenant_lines("acme", "beta"), "boss may manage $agents.>")
    boss, acme = site.client("boss"), enter(site, "acme")
    for name in ("acme.ada", "beta.bob"):
        site.register(name, client=boss)
        boss.command("MAILBOX.CREATE", {"name": name, "public": True})
    site.advance(ANNOUNCED_S)
    first = acme.request(f"$mq9.AI.{noun}.WATCH")
    assert [each.get("name") or each["mail_address"] for each in first[field]] == ["ada"]
    for name in ("acme.ada", "beta.bob"):
        site.call(boss, "AGENT.UNREGISTER", {"name": name})
        boss.command(f"MAILBOX.REMOVE.{name}")
    site.advance(ANNOUNCED_S)
    assert acme.request(f"$mq9.AI.{noun}.WATCH", {"after": first["cursor"]})["removed"] == ["ada"]


def test_a_connection_that_ends_gets_an_error_to_retry(site: BrokersWithRegistry) -> None:
    watcher = Watcher(site)
    subject = watcher.wait()
    site.host.broker.end_waits(watcher.client)
    assert watcher.client.decode(subject)["code"] == "UNAVAILABLE"
    assert watcher.client.command("AGENT.WATCH", {"after": "?!"})["code"] == "INVALID_REQUEST"


@pytest.mark.slow
def test_an_unreachable_agent_is_not_removed() -> None:
    with open_site("cluster") as site:
        site.register(*NAMES)
        client = site.host.client()
        site.cluster["a"].lease = False
        assert client.command("AGENT.WATCH")["code"] == "UNAVAILABLE"


def test_a_subscriber_of_the_directory_gets_a_reset(site: BrokersWithRegistry) -> None:
    create(site, "stays")
    create(site, "ends", ttl=8)
    site.host.clock.advance(10)
    site.fail_over()
    site.advance(1)
    client = site.host.client()
    client.subscribe(b"PUBLIC.LIST")
    site.advance(1)
    events = [json.loads(payload) for _, _, payload in client.received]
    assert [(each["event"], each["mail_id"]) for each in events] == [
        ("reset", ""),
        ("created", "stays"),
    ]
