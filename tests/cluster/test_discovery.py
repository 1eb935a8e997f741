"""DISCOVER on any broker of a cluster finds all agents, in the order of a single broker."""

from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from broker_node.registry.clients import MailboxOwner
from broker_node.storage.interface import Batch, Table
from meta_service.api.v1 import peer_pb2 as wire
from mq9.errors import Mq9Error, NotFound, RequestError
from mq9.protocol.address import hash_token
from tests.cluster.discovery_cluster import SLOTS, DiscoveryCluster
from tests.cluster.memory_links import MemoryLink

FRUIT = ("apples", "pears", "cherries", "plums", "quinces", "figs")


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[DiscoveryCluster]:
    instance = DiscoveryCluster(tmp_path)
    yield instance
    instance.close()


def orchard(count: int) -> list[dict[str, Any]]:
    return [
        {"name": f"agent{number}", "description": f"sells {FRUIT[number % 6]} of kind k{number}"}
        for number in range(count)
    ]


def names(reply: dict[str, Any]) -> list[str]:
    return [agent["name"] for agent in reply["agents"]]


@pytest.mark.slow
def test_new_agent_is_found_on_every_broker(nodes: DiscoveryCluster) -> None:
    for number in range(12):
        nodes.register(f"agent{number}", description=f"knows subject s{number}x")
        for member in nodes.members.values():
            assert names(member.discover())[0] == f"agent{number}"
            assert member.names(text=f"s{number}x") == [f"agent{number}"]
            assert (
                member.names(semantic=f"agent{number}: knows subject s{number}x")[0]
                == f"agent{number}"
            )
    assert {name: len(member.registry.table) for name, member in nodes.members.items()} != {
        "a": 12,
        "b": 0,
        "c": 0,
    }
    nodes.call("unregister", "agent5")
    for member in nodes.members.values():
        assert len(member.names()) == 11
        assert member.names(text="s5x") == []


def test_reply_is_that_of_a_single_broker(nodes: DiscoveryCluster) -> None:
    nodes.register(
        "geo", mailbox="geo.in", agent_card={"name": "Geo", "description": "maps"}, ttl=60
    )
    nodes.call("report", "geo", load=3)
    for member in nodes.members.values():
        reply = member.discover()
        assert {key: reply[key] for key in ("error", "total", "page", "limit", "mode")} == {
            "error": "",
            "total": 1,
            "page": 1,
            "limit": 20,
            "mode": "list",
        }
        assert "partial" not in reply
        agent = reply["agents"][0]
        assert agent["mailbox"] == "geo.in"
        assert agent["description"] == "maps"
        assert agent["report"] == {"name": "geo", "load": 3}
        assert agent["expires_at"]
    assert nodes["a"].discover(semantic="maps")["mode"] == "hybrid"
    assert nodes["b"].discover(text="maps")["mode"] == "keyword"


def test_candidates_for_a_task_are_available_and_ordered(nodes: DiscoveryCluster) -> None:
    """The request that `Agents.discover` documents for the selection of an agent."""
    agents = [
        {"name": f"pilot{number}", "description": "sells apples" + " and pears" * number}
        for number in range(8)
    ]
    nodes.register_all(agents)
    nodes.register("cook", description="apples")
    nodes.call("report", "pilot1", status="offline")
    nodes.call("report", "pilot2", state="revoked")
    for member in nodes.members.values():
        agents = member.discover(semantic="sells apples", limit=5, min_score=0.1)["agents"]
        assert len(agents) == 5
        assert not {"pilot1", "pilot2"} & {agent["name"] for agent in agents}
        assert [agent["score"] for agent in agents] == sorted(
            (agent["score"] for agent in agents), reverse=True
        )
        assert agents[0]["mailbox"] == agents[0]["name"] == "pilot0"


def test_query_is_embedded_only_once(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    for member in nodes.members.values():
        member.words.texts.clear()
    nodes["b"].discover(semantic="fruit for a cake")
    assert {name: member.words.texts for name, member in nodes.members.items()} == {
        "a": [],
        "b": ["fruit for a cake"],
        "c": [],
    }


def test_broker_without_agents_finds_those_of_others(nodes: DiscoveryCluster) -> None:
    for slot in range(SLOTS):
        nodes.lead(slot, "b")
    nodes.register_all(orchard(5))
    assert len(nodes["a"].names(semantic="apples")) == 5
    assert nodes["a"].registry.background.engine is None


@pytest.mark.slow
def test_pages_continue_the_first_one(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(70))
    for request in ({}, {"text": "sells"}, {"semantic": "sells apples of kind k0"}):
        # A replaced card leaves the index after the reply. That changes the weights of the terms,
        # and so the order of equal agents.
        for member in nodes.members.values():
            member.run_until_indexed()
        ranked = nodes["a"].names(limit=70, **request)
        assert sorted(ranked) == sorted(f"agent{number}" for number in range(70))
        first = nodes["c"].names(7, limit=10, **request)
        nodes.register("later", description="sells apples of kind k0")
        nodes.call("unregister", ranked[15])
        pages = [nodes["c"].discover(7, limit=10, page=page, **request) for page in range(2, 8)]
        rest = [name for page in pages for name in names(page)]
        assert first + rest == [name for name in ranked if name != ranked[15]]
        assert len(names(pages[0])) == 9
        nodes.call("unregister", "later")
        nodes.clock.advance(0.001)
        nodes.register_all([orchard(70)[int(ranked[15][5:])]])


@pytest.mark.slow
def test_pages_continue_beyond_the_kept_ranking(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(1300))
    first = nodes["a"].names(limit=500)
    nodes.register_all({"name": f"new{number}"} for number in range(5))
    pages = [nodes["a"].names(limit=500, page=page) for page in (2, 3)]
    assert first + pages[0] + pages[1] == [f"agent{number}" for number in reversed(range(1300))]


@pytest.mark.slow
def test_large_bodies_of_a_page_are_truncated(nodes: DiscoveryCluster) -> None:
    nodes.register_all(
        {"name": f"big{number}", "description": "large", "data": "x" * 400_000}
        for number in range(15)
    )
    reply = nodes["a"].discover()
    assert names(reply) == [f"big{number}" for number in reversed(range(15))]
    assert [agent.get("truncated", False) for agent in reply["agents"]] == [False] * 10 + [True] * 5
    assert [len(agent.get("data", "")) for agent in reply["agents"]] == [400_000] * 10 + [0] * 5


def test_page_beyond_the_depth_limit_is_rejected_everywhere(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(5))
    query = {"text": "sells", "page": 1_000_000, "limit": 1000}
    with pytest.raises(RequestError, match="use filters"):
        nodes["a"].discover(**query)
    # The other brokers check the page too.
    replies: list[wire.Discovered] = []
    request = wire.Discover(
        kind=wire.Discover.RANK, body=msgspec.json.encode(query), needed=10**9, depth=10**9
    )
    nodes["b"].coordinator.responder.process(request, replies.append)
    assert [reply.error for reply in replies] == ["INVALID_REQUEST"]


# --- Missing brokers -------------------------------------------------------------------------------------------


def test_reply_without_a_broker_is_partial(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    nodes.network.leave("b")
    available = {
        name
        for name in (f"agent{number}" for number in range(30))
        if nodes.leader(name).name != "b"
    }
    for request in ({}, {"text": "sells"}, {"semantic": "apples"}):
        reply = nodes.late(nodes["a"].send_discover({**request, "limit": 30}))
        assert set(names(reply)) == available
        assert reply["partial"] is True


def test_silent_broker_delays_the_reply_for_a_limited_time(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    nodes.network.hold("a", "c")
    replies = nodes["a"].send_discover({"limit": 30})
    nodes.loop.run_waiting()
    assert not replies
    reply = nodes.after(5, replies)
    assert reply["partial"] is True
    assert 0 < len(names(reply)) < 30
    assert len(nodes["b"].names(limit=30)) == 30  # its own link works
    nodes.network.release("a", "c")
    assert len(nodes["a"].names(limit=30)) == 30


def test_reply_waits_for_a_moving_slot(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(40))
    nodes.replicate()
    nodes.kill("b")
    for request in ({}, {"text": "sells"}, {"semantic": "apples"}):
        replies = nodes["c"].send_discover({**request, "limit": 40})
        nodes.run_until_retry()
        assert not replies
        nodes.elect()
        reply = nodes.after(0.1, replies)
        assert len(names(reply)) == 40
        assert "partial" not in reply
        lost = next(slot for slot, leader in nodes.leaders_now.items() if leader == "a")
        nodes["a"].registry.unload_shard([lost])
        del nodes.leaders_now[lost]


def test_moved_agent_makes_the_page_partial(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(12))
    first = nodes["a"].names(limit=6)
    moved = next(name for name in nodes["a"].names(limit=12) if name not in first)
    nodes.leader(moved).registry.unload_shard([nodes["a"].coordinator.slot_of(moved)])
    reply = nodes.late(nodes["a"].send_discover({"limit": 6, "page": 2}))  # from the kept ranking
    assert moved not in names(reply)
    assert reply["partial"] is True


def test_page_waits_for_the_new_leader_of_a_ranked_agent(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(12))
    first = nodes["a"].names(limit=6)
    moved = next(name for name in nodes["a"].names(limit=12) if name not in first)
    registry, slot = nodes.leader(moved).registry, nodes["a"].coordinator.slot_of(moved)
    registry.unload_shard([slot])
    replies = nodes["a"].send_discover({"limit": 6, "page": 2})
    nodes.run_until_retry()
    registry.load_shard([slot])
    reply = nodes.after(0.1, replies)
    assert moved in names(reply)
    assert "partial" not in reply


def test_closing_broker_replies_to_waiting_queries(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    nodes.network.leave("b")
    retrying = nodes["a"].send_discover({"limit": 30})
    nodes.run_until_retry()
    nodes.network.hold("a", "c")
    waiting = nodes["a"].send_discover({"semantic": "apples"})
    nodes.loop.run_waiting()
    member = nodes.members.pop("a")
    member.stop()
    nodes.loop.run_waiting()
    assert retrying[0]["partial"] is True
    assert waiting
    assert member.coordinator.queries_in_progress == 0


def test_broker_without_a_lease_ignores_its_own_agents(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    nodes["b"].lease = False
    assert nodes.late(nodes["b"].send_discover({"limit": 30}))["partial"] is True
    for name in "ac":
        nodes.network.leave(name)
    failure = nodes.late(nodes["b"].send_discover({"limit": 30}))["failure"]
    assert failure.code == "UNAVAILABLE"
    assert failure.retryable


@pytest.mark.parametrize(
    "message",
    [
        wire.Discover(kind=wire.Discover.WEIGH, body=b'{"text":"apples"}'),
        wire.Discover(kind=wire.Discover.RANK, body=b"{}", needed=5, depth=5),
        wire.Discover(kind=wire.Discover.SHOW, body=b"{}", names=["geo"], scores=[0.0]),
        wire.Discover(kind=wire.Discover.FIND, names=["geo.in"]),
        wire.Discover(kind=wire.Discover.REPORT, body=b'{"name":"geo","load":3}', names=["geo"]),
        wire.Discover(kind=wire.Discover.UNREGISTER, body=b'{"name":"geo"}', names=["geo"]),
    ],
    ids=lambda message: wire.Discover.Kind.Name(message.kind),
)
def test_broker_without_a_lease_rejects_requests(
    nodes: DiscoveryCluster, message: wire.Discover
) -> None:
    """Other brokers may lead its slots, and their agents may have changed."""
    nodes.register("geo", mailbox="geo.in", description="apples")
    leader = nodes.leader("geo")
    replies: list[wire.Discovered] = []
    for lease, code in ((False, "UNAVAILABLE"), (True, "")):
        leader.lease = lease
        leader.coordinator.responder.process(message, replies.append)
        nodes.loop.run_until(lambda: bool(replies))
        reply = replies.pop()
        assert reply.error == code
        if not lease:
            assert {each.name for each, _ in reply.ListFields()} == {"error", "text"}


def test_all_brokers_rank_by_keyword_if_one_does(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(30))
    engine = nodes["c"].registry.background.engine
    assert engine is not None
    engine.space = "another/64"  # its agents have no valid embeddings now
    for member in nodes.members.values():
        reply = member.discover(semantic="apples", limit=30)
        assert reply["mode"] == "keyword"
        assert sorted(names(reply)) == sorted(f"agent{number}" for number in range(0, 30, 6))


def test_address_belongs_to_the_first_agent_on_any_broker(nodes: DiscoveryCluster) -> None:
    """Another agent must not get its mail by registering the same address, also after a new registration of the first one."""
    tokens = {name: f"{name}-{'x' * 20}" for name in ("first", "second", "third")}
    for name, token in tokens.items():
        nodes.register(name, mailbox=f"shared.box~{token}")
        nodes.clock.advance(1)
    nodes.register("first", mailbox=f"shared.box~{tokens['first']}", description="new")
    for first, token in tokens.items():
        for member in nodes.members.values():
            owners: list[MailboxOwner | None] = []
            member.coordinator.find_mailbox_owner("shared.box", owners.append)
            nodes.loop.run_until(lambda owners=owners: bool(owners))  # type: ignore[misc]  # mypy does not infer the type of a default
            assert owners[0] is not None
            assert owners[0].owner_hash == hash_token(token.encode())
        nodes.leader(first).call("unregister", {"name": first, "mailbox": f"shared.box~{token}"})


def test_owner_is_unknown_while_agents_are_out_of_reach(nodes: DiscoveryCluster) -> None:
    nodes.register("geo", mailbox="geo.inbox")
    leader = nodes.leader("geo")
    asker = next(member for member in nodes.members.values() if member is not leader)

    def find(address: str) -> object:
        results: list[object] = []
        asker.coordinator.find_mailbox_owner(
            address, lambda owner: results.append(bool(owner)), lambda: results.append("?")
        )
        nodes.loop.run_until(lambda: bool(results))
        return results[0]

    assert (find("geo.inbox"), find("nowhere")) == (True, False)
    nodes.network.leave(leader.name)
    assert find("geo.inbox") == "?"


def find_owners(nodes: DiscoveryCluster, addresses: list[str]) -> tuple[list[bytes | None], int]:
    """Look up all addresses in one iteration. Returns the hashes of their owners, and the number of requests to each broker."""
    sizes: list[int] = []
    responder = nodes["b"].coordinator

    def on_batch(link: MemoryLink, batch: wire.PeerBatch) -> None:
        sizes.append(len(batch.discovers))
        responder.on_requests(link, batch.discovers)

    nodes.network.nodes["b"].on_batch = on_batch
    owners: dict[int, MailboxOwner | None] = {}
    for position, address in enumerate(addresses):
        nodes["a"].coordinator.find_mailbox_owner(address, partial(owners.__setitem__, position))
    nodes.loop.run_until(lambda: len(owners) == len(addresses))
    return [owner and owner.owner_hash for _, owner in sorted(owners.items())], sum(sizes)


def register_owners(nodes: DiscoveryCluster, count: int) -> list[bytes | None]:
    """Agents with the mailboxes box.0, box.1, ... Returns the hashes of their tokens."""
    tokens = [f"{number}-{'x' * 20}" for number in range(count)]
    nodes.register_all(
        {"name": f"agent{number}", "mailbox": f"box.{number}~{token}"}
        for number, token in enumerate(tokens)
    )
    return [hash_token(token.encode()) for token in tokens]


def test_lookups_of_one_iteration_share_a_request(nodes: DiscoveryCluster) -> None:
    hashes = register_owners(nodes, 6)
    addresses = ["nowhere", *(f"box.{number}" for number in range(6)), "elsewhere", "box.0"]
    assert find_owners(nodes, addresses) == ([None, *hashes, None, hashes[0]], 1)


def test_corrupt_registration_hides_no_other_owner(nodes: DiscoveryCluster) -> None:
    hashes = register_owners(nodes, 9)
    leader, batch = nodes.leader("agent0"), Batch()
    assert len(leader.registry.table) > 1
    batch.put(Table.AGENT, leader.registry.table.by_name["agent0"].key, b"damaged")
    leader.store.commit(batch)
    assert find_owners(nodes, [f"box.{number}" for number in range(9)])[0] == [None, *hashes[1:]]


def test_lookup_ends_when_its_broker_stops(nodes: DiscoveryCluster) -> None:
    owners: list[MailboxOwner | None] = []
    nodes["a"].coordinator.find_mailbox_owner("nowhere", owners.append)
    nodes.kill("a")
    assert owners == [None]


# --- Agents named by their mailbox ------------------------------------------------------------------------------


def test_agent_can_be_named_by_its_mailbox_on_any_broker(nodes: DiscoveryCluster) -> None:
    nodes.register("geo", mailbox="somewhere.else")
    for member in nodes.members.values():
        member.call("report", {"mailbox": "somewhere.else", "status": f"busy.{member.name}"})
        assert nodes["a"].discover(status="any")["agents"][0]["status"] == f"busy.{member.name}"
        with pytest.raises(NotFound):
            member.call("report", {"mailbox": "nowhere"})
        with pytest.raises(NotFound):
            member.call("unregister", {"name": "somewhere.else"})
        owners: list[MailboxOwner | None] = []
        member.coordinator.find_mailbox_owner("somewhere.else", owners.append)
        member.coordinator.find_mailbox_owner("nowhere", owners.append)
        nodes.loop.run_until(lambda owners=owners: len(owners) == 2)  # type: ignore[misc]  # mypy does not infer the type of a default
        assert [owner and owner[:2] for owner in owners] == [(b"", ""), None]
    other = next(member for member in nodes.members.values() if member is not nodes.leader("geo"))
    other.call("unregister", {"mailbox": "somewhere.else"})
    assert nodes["a"].names() == []
    nodes.network.leave("c")
    with pytest.raises(Mq9Error) as caught:
        nodes["a"].call("unregister", {"mailbox": "somewhere.else"})
    assert caught.value.code == "UNAVAILABLE"


@pytest.mark.slow
def test_agents_of_a_shard_arrive_and_leave_in_steps(nodes: DiscoveryCluster) -> None:
    nodes.register_all(orchard(900))
    nodes.replicate()
    nodes.kill("b")
    nodes.kill("c")
    nodes.leaders_now = dict.fromkeys(range(SLOTS), "a")
    registry = nodes["a"].registry
    kept = list(registry.table.by_name.values())
    registry.load_shard(range(SLOTS))
    missing = [each["name"] for each in orchard(900) if each["name"] not in registry.table.by_name]
    assert len(missing) > 300
    assert registry.find(missing[0]).name == missing[0]
    assert nodes["a"].discover()["total"] == 900
    assert not any(agent.gone for agent in kept)
    registry.unload_shard(range(SLOTS))
    assert len(registry.table) > 500
    registry.load_shard(range(SLOTS))
    owners: list[MailboxOwner | None] = []
    for agent in kept:
        nodes["a"].coordinator.find_mailbox_owner(agent.mailbox, owners.append)
    reply = nodes["a"].discover(text="k7")
    assert (names(reply)[0], "partial" in reply, len(registry.table), len(owners)) == (
        "agent7",
        False,
        900,
        len(kept),
    )
    assert all(owners)
    assert all(agent.gone for agent in kept)
