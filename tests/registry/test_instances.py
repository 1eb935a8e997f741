"""Several processes run one agent: it has the card of the newest one that runs."""

import random
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker_node.registry.requests import parse_agent
from mq9.common.config.limits import AGENT_INSTANCE_PLACE_S, EXPIRED_CARD_KEEP_S
from mq9.errors import Mq9Error, NotFound
from tests.cluster.discovery_cluster import DiscoveryCluster
from tests.registry.broker import RegistryBroker
from tests.registry.conftest import MakeBroker
from tests.registry.steps import rows, wait, without_expired_cards
from tests.support.full_store import FullStore

AGENT = {"name": "clerk", "mailbox": "clerk"}


def card(version: str, **fields: Any) -> dict[str, Any]:
    return {**AGENT, "instance": version, "description": version, "heartbeat": 10, **fields}


def start(broker: RegistryBroker, *versions: str, **fields: Any) -> None:
    for version in versions:
        broker.call("register", card(version, **fields))


def beat(broker: RegistryBroker, version: str, **fields: Any) -> None:
    """As a client does."""
    try:
        broker.call("report", {**AGENT, "instance": version, **fields})
    except NotFound:
        start(broker, version)
        broker.call("report", {**AGENT, "instance": version, **fields})


def stop(broker: RegistryBroker, version: str) -> None:
    broker.call("unregister", {**AGENT, "instance": version})


def shown(broker: RegistryBroker, **query: Any) -> list[str]:
    return [agent["description"] for agent in broker.discover(**query)["agents"]]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_card_is_that_of_the_newest_running_instance(make_broker: MakeBroker, seed: int) -> None:
    broker, dice = make_broker(None), random.Random(seed)
    silent_s: dict[str, int] = {}  # the model, oldest first
    for step in range(150):
        action = (
            dice.choices(("start", "stop", "beat", "wait", "restart"), (4, 3, 10, 8, 1))[0]
            if silent_s
            else "start"
        )
        version = f"v{step}" if action == "start" else dice.choice(list(silent_s))
        if action in ("start", "beat"):
            (start if action == "start" else beat)(broker, version)
            silent_s[version] = 0
        elif action == "stop":
            stop(broker, version)
            del silent_s[version]
            silent_s = silent_s if any(each < 30 for each in silent_s.values()) else {}
        elif action == "wait":
            wait(broker, 11)
            silent_s = {name: each + 11 for name, each in silent_s.items()}
        elif min(silent_s.values()) < 30:
            broker.restart()
            silent_s = {name: 0 if each < 30 else each for name, each in silent_s.items()}
        assert shown(broker) == [name for name, each in silent_s.items() if each < 30][-1:], (
            step,
            action,
            silent_s,
        )
    for version in silent_s:
        with suppress(NotFound):
            stop(broker, version)
    assert without_expired_cards(rows(broker)) == []


def test_rollback_restores_what_searches_find(broker: RegistryBroker) -> None:
    start(broker, "invoices", tags=["old"])
    start(broker, "refunds")
    broker.restart()
    assert shown(broker, text="invoices") == []
    stop(broker, "refunds")
    assert shown(broker, text="invoices", tags=["old"]) == ["invoices"]
    assert shown(broker, text="refunds") == []
    with pytest.raises(NotFound):
        stop(broker, "refunds")
    assert shown(broker) == ["invoices"]


def test_changes_in_one_commit_keep_their_order(broker: RegistryBroker) -> None:
    results = [broker.send("register", card(version)) for version in "abcd"]
    results += [broker.send("unregister", card(version)) for version in "dac"]
    broker.loop.run_until(lambda: all(results))
    assert results == [[None]] * 7
    assert shown(broker) == ["b"]


def test_draining_instance_leaves_the_agent_online(broker: RegistryBroker) -> None:
    start(broker, "old", "new")
    beat(broker, "new", status="offline")
    broker.restart()
    wait(broker, 1)
    assert shown(broker) == ["old"]
    beat(broker, "old", status="stopped")
    assert shown(broker) == []
    beat(broker, "new", status="busy")
    beat(broker, "old", state="deprecated")
    assert shown(broker, status="busy", state="deprecated") == ["new"]
    before = rows(broker)
    wait(broker, 10)
    beat(broker, "old")
    assert rows(broker) == before


def test_short_intervals_of_one_instance_end_no_other(broker: RegistryBroker) -> None:
    start(broker, "old", ttl=100)
    start(broker, "new", heartbeat=1, ttl=2)
    wait(broker, 5)
    assert shown(broker) == ["old"]
    wait(broker, 100)
    assert without_expired_cards(rows(broker)) == []


def test_forgotten_instance_returns_as_the_oldest(broker: RegistryBroker) -> None:
    start(broker, "old", "new")
    wait(broker, AGENT_INSTANCE_PLACE_S)
    assert broker.registry.find("clerk").roster is None
    beat(broker, "new")
    beat(broker, "old")
    assert shown(broker) == ["new"]
    stop(broker, "new")
    assert shown(broker) == ["old"]


def test_card_from_before_the_owner_never_returns(broker: RegistryBroker) -> None:
    start(broker, "first", "second")
    owned = card("owner", mailbox=f"clerk~{'t' * 22}")
    broker.call("register", owned)
    broker.call("unregister", owned)
    assert shown(broker, status="any") == []


def test_instances_are_limited_and_lapsed_ones_make_space(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    broker.registry.instances.limit = 3
    start(broker, "a", "b", "c", "a")
    with pytest.raises(Mq9Error, match="instances run this agent"):
        start(broker, "more")
    wait(broker, 30)
    start(broker, "more")
    assert shown(broker) == ["more"]
    stop(broker, "more")
    assert without_expired_cards(rows(broker)) == []


@pytest.mark.slow
def test_next_leader_knows_the_instances(tmp_path: Path) -> None:
    nodes = DiscoveryCluster(tmp_path)
    start(nodes.leader("clerk"), "first", "second", "third")
    nodes.replicate()
    nodes.kill(nodes.leader("clerk").node)
    nodes.elect()
    leader = nodes.leader("clerk")
    wait(leader, 29)
    for version in ("second", "first"):
        beat(leader, version)
    assert shown(leader) == ["third"]
    wait(leader, 1)
    assert shown(leader) == ["second"]
    stop(leader, "second")
    assert [shown(each, text="first") for each in nodes.members.values()] == [["first"]] * 2
    nodes.close()


def test_changes_that_the_disk_refuses_do_not_count() -> None:
    store = FullStore()
    broker = RegistryBroker(lambda: store, None)
    start(broker, "old", "new")
    store.full = True
    for verb, version in (("register", "refused"), ("unregister", "new"), ("unregister", "old")):
        with pytest.raises(Mq9Error, match="storage full"):
            broker.call(verb, card(version))
    store.full = False
    wait(broker, 1)
    assert shown(broker) == ["new"]
    stop(broker, "new")
    assert shown(broker) == ["old"]
    broker.stop()


def kept(broker: RegistryBroker) -> int:
    """The number of cards that only routing sees."""
    assert shown(broker, status="any") == []
    return broker.registry.table.stopped.used


@pytest.mark.parametrize("end", ["ttl", "unregister", "start and unregister"])
def test_card_of_a_stopped_agent_stays_for_routing(broker: RegistryBroker, end: str) -> None:
    start(broker, "old", "new", ttl=100)
    results = [broker.send("unregister", card(version)) for version in ("new", "old")]
    broker.loop.run_until(lambda: all(results))
    assert kept(broker) == 1
    broker.restart()
    for verb in ("report", "unregister"):
        with pytest.raises(NotFound):
            broker.call(verb, card("old"))
    assert kept(broker) == 1
    if end == "start and unregister":
        broker.send("register", card("next"))
    if end != "ttl":
        broker.call("unregister", {"name": "clerk"})
    wait(broker, 100 + EXPIRED_CARD_KEEP_S if end == "ttl" else 0)
    assert (kept(broker), rows(broker)) == (0, [])


def test_stopped_agent_takes_no_place_and_starts_anew(make_broker: MakeBroker) -> None:
    broker = make_broker(None, max_agents=1)
    start(broker, "old", ttl=100, state="deprecated")
    stop(broker, "old")
    broker.register("other")
    broker.call("unregister", {"name": "other"})
    start(broker, "new")
    [agent] = broker.discover(text="clerk")["agents"]
    assert (agent["description"], agent["state"], broker.registry.table.stopped.used) == (
        "new",
        "active",
        0,
    )


@pytest.mark.parametrize("versions", [("v1",), ("v0", "v1")])
def test_schema_keeps_a_report_that_is_not_durable_yet(
    make_broker: MakeBroker, versions: tuple[str, ...]
) -> None:
    broker = make_broker(None)
    start(broker, *versions)
    broker.send("report", {**AGENT, "instance": "v1", "status": "busy", "load": 3})
    beat(broker, "v1", mq9_schema_only=True, mq9_input_schema={"type": "object"})
    [agent] = broker.discover()["agents"]
    assert (agent["status"], agent["report"]["load"]) == ("busy", 3)
    assert agent["mq9_input_schema"] == {"type": "object"}


def test_schema_gives_no_instance_the_program_of_another(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    start(broker, "v0", program="a.py")
    start(broker, "v1", program="b.py")
    beat(broker, "v1", program="b.py")
    beat(broker, "v0", program="a.py", mq9_schema_only=True, mq9_input_schema={"type": "object"})
    newcomer = parse_agent(msgspec.json.encode(card("v2", program="b.py")))
    assert broker.registry.instances.summary(newcomer)["other_programs"] == ["a.py"]


def test_report_that_denies_the_schema_mark_replaces_the_last(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    start(broker, "v1")
    beat(broker, "v1", load=3)
    beat(broker, "v1", load=4, mq9_schema_only=False)
    [agent] = broker.discover()["agents"]
    assert agent["report"]["load"] == 4
