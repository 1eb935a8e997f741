"""Grants select the agents that a user finds, on every way. tests/cluster/test_discovery_visibility.py compares the scores."""

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any

import pytest

from broker_node.commands.visibility import may_find
from broker_node.storage.memory_store import MemoryStore
from tests.access.replies import reply_of
from tests.support.later import BrokersWithUsers, open_scene

OWNERS = {"acme.de": "boss", "acme.fr": "eve", "hr.de": "boss"}
RESTRICTED = {"eve": {"rate": "walnut"}, "group:finance": {"cost": "hazelnut"}}


@pytest.fixture
def scene() -> Iterator[BrokersWithUsers]:
    with open_scene("server", store=MemoryStore()) as scene:
        scene.grant("anyone may manage $agents.>", "eve may manage box.>")
        for name, owner in OWNERS.items():
            body = {
                "name": name,
                "mailbox": f"box.{name}",
                "description": "translates",
                "restricted_fields": RESTRICTED,
            }
            assert not reply_of(
                scene,
                scene.client(owner),
                "AGENT.REGISTER",
                {**body, "verified": True, "signer": "me"},
            )["error"]
        yield scene


def discovered(scene: BrokersWithUsers, **body: Any) -> set[str]:
    reply = reply_of(scene, scene.client(), "AGENT.DISCOVER", body)
    assert reply["total"] == len(reply["agents"])
    return {agent["name"] for agent in reply["agents"]}


def routed(scene: BrokersWithUsers, **headers: str) -> set[str]:
    """The agents that get a task one after another, because none of them starts it."""
    boss = scene.client("boss")
    reply = reply_of(
        scene,
        scene.client(),
        "AGENT.SEND",
        b"work",
        capability="translates",
        task="new",
        start_within="1",
        **headers,
    )
    if reply["error"]:
        assert reply["code"] in ("NO_AGENT", "FORBIDDEN")
        return set()
    names = set()
    for _ in range(5 * len(OWNERS)):
        for name in OWNERS:
            stored = str(boss.command(f"MSG.QUERY.box.{name}"))
            assert "mq9-agent-filter" not in stored
            if reply["task"].rpartition(".")[2] in stored:
                names.add(name)
        scene.host.advance(0.5)
        # a move searches again, in a thread; the first of these searches can overtake it
        for _ in range(2):
            discovered(scene, text="translates")
    return names


def accepted(scene: BrokersWithUsers, command: str, **body: Any) -> set[str]:
    return {
        name
        for name in OWNERS
        if not scene.client().command(command, {"name": name, **body})["error"]
    }


WAYS: dict[str, Callable[[BrokersWithUsers], set[str]]] = {
    "list": discovered,
    "words": lambda scene: discovered(scene, text="translates"),
    "filter": lambda scene: discovered(scene, semantic="translates", status="any"),
    "name": lambda scene: set().union(
        *(discovered(scene, name=name, version=1) for name in OWNERS)
    ),
    "kept card": lambda scene: accepted(scene, "AGENT.DISCOVER", check_grant=True),
    "resolve": lambda scene: accepted(scene, "AGENT.RESOLVE"),
    "capability": routed,
}
FOUND = {
    ("eve may receive $agents",): set(OWNERS),
    ("anyone may receive $agents.>",): set(OWNERS),
    ("eve may receive $agents.acme.>",): {"acme.de", "acme.fr"},
    ("eve may receive $agents.*.de",): {"acme.de", "hr.de"},
    ("eve may receive $agents.hr.de", "eve may receive $agents.acme"): {"hr.de"},
    ("eve may receive $agents", "anyone never receive $agents.*.de"): {"acme.fr"},
    ("eve may receive $agents.>", "eve never receive $agents"): set(),
    ("eve may receive $agents.hr.> from=192.0.2.0/24", "eve may receive $agents from=10.0.0.0/8"): {
        "hr.de"
    },
    ("eve may receive $agents.hr.>", "eve may receive $agents until=2001-01-01"): {"hr.de"},
    ("eve may receive *", "eve may send $agents.>", "boss may receive $agents"): set(),
}


@pytest.mark.slow
def test_each_way_finds_the_agents_of_the_grants(scene: BrokersWithUsers) -> None:
    for (way, find), (lines, names) in product(WAYS.items(), FOUND.items()):
        scene.grant(*lines, *["eve may send box.>"] * (find is routed))
        assert find(scene) == names, (way, lines)


def test_patterns_mean_the_same_as_in_other_grants(scene: BrokersWithUsers) -> None:
    names = [
        ".".join(tokens) for size in (1, 2, 3) for tokens in product(("a", "ab", ""), repeat=size)
    ]
    for pattern in ("a", "*", ">", "a.>", "a.*", "*.a", "*.>", "a.*.>", "*.a.*"):
        scene.grant(f"eve may receive $agents.{pattern}")
        access = scene.client().access
        for name in names:
            assert (
                may_find(access, name)
                == access.decide("receive", f"$agents.{name}".encode()).is_permitted
            ), (pattern, name)


def test_filters_apply_to_searches_and_to_routing(scene: BrokersWithUsers) -> None:
    scene.grant("eve may receive $agents", "eve may send box.>")
    assert (
        discovered(scene, owner="eve")
        == routed(scene, agent_filter='{"owner": "eve"}')
        == {"acme.fr"}
    )
    assert (
        discovered(scene, prefix="hr.")
        == routed(scene, agent_filter='{"prefix": "hr."}')
        == {"hr.de"}
    )
    assert (
        discovered(scene, verified=True)
        == routed(scene, agent_filter='{"verified": true}')
        == set()
    )
    assert {
        (each["verified"], each["signer"])
        for each in scene.client().command("AGENT.DISCOVER")["agents"]
    } == {(False, "")}
    for wrong in ("verified", '{"verifed": true}', '{"verified": "yes"}', '{"tags":' + "[" * 3000):
        assert (
            reply_of(scene, scene.client(), "AGENT.SEND", b"x", capability="x", agent_filter=wrong)[
                "code"
            ]
            == "INVALID_HEADER"
        )


@pytest.mark.slow
def test_restricted_fields_are_only_for_their_users(scene: BrokersWithUsers) -> None:
    def item(user: str, **body: Any) -> dict[str, Any]:
        return scene.client(user).command("AGENT.DISCOVER", {"name": "hr.de", **body})["agents"][0]

    scene.host.restart()
    scene.grant("anyone may receive $agents", "boss may manage $agents.>")
    assert item("boss")["restricted_fields"] == RESTRICTED
    assert item("eve")["restricted_fields"] == {"eve": RESTRICTED["eve"]}
    assert "hazelnut" not in str(item("eve"))
    assert "nut" not in str(item("ann"))
    assert not discovered(scene, text="hazelnut")
    boss = scene.client("boss")
    assert not reply_of(scene, boss, "AGENT.REGISTER", {"name": "hr.de"})["error"]
    assert "nut" not in str(item("eve", version=1))
    for wrong in (
        {"restricted_fields": ["rate"]},
        {"restricted_fields": {"rate": 3}},
        {"card": {"restricted_fields": {}}},
    ):
        assert (
            boss.command("AGENT.REGISTER", {"name": "hr.de", **wrong})["code"] == "INVALID_REQUEST"
        )
