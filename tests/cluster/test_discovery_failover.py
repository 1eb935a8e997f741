"""Agents when the leader of their slot changes: none is lost, and none expires for lack of a leader."""

import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import msgspec
import pytest

from broker_node.cluster.routing.keepalives import Keepalives, Renewed
from broker_node.registry.clients import Registrant
from broker_node.registry.pulses import Renewal
from broker_node.registry.slot_moves import AGENTS_AHEAD_MAX, AGENTS_PER_SLICE, SlotMoves
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import slot_of
from mq9.common.config.limits import EXPIRED_CARD_KEEP_S
from mq9.errors import UnavailableError
from tests.cluster.discovery_cluster import SLOTS, DiscoveryCluster
from tests.registry.broker import WordModel


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[DiscoveryCluster]:
    instance = DiscoveryCluster(tmp_path)
    yield instance
    instance.close()


@pytest.mark.slow
def test_failover_keeps_agents_and_their_embeddings(nodes: DiscoveryCluster) -> None:
    nodes.register_all(
        {"name": f"agent{number}", "description": f"knows {'q' * (number + 1)}"}
        for number in range(60)
    )
    newest_first = nodes["a"].names(limit=60)
    nodes.call("report", "agent7", status="busy")
    nodes.replicate()
    nodes.kill("a")
    for member in nodes.members.values():
        member.words.texts.clear()
    nodes.elect()
    for member in nodes.members.values():
        assert member.names(limit=60) == newest_first
        assert member.discover(name="agent7")["agents"][0]["status"] == "busy"
        for number in range(0, 60, 7):
            assert member.names(text="q" * (number + 1)) == [f"agent{number}"]
            query = f"agent{number}: knows {'q' * (number + 1)}"
            assert member.names(semantic=query, mode="semantic")[0] == f"agent{number}"
        member.run_until_indexed()
        assert len(member.words.texts) == 9  # only the queries
    nodes.register("agent61", description="came later")
    assert nodes["b"].names()[0] == "agent61"


def test_missing_vectors_are_computed_before_the_reply(nodes: DiscoveryCluster) -> None:
    nodes.register_all(
        {"name": f"agent{number}", "description": f"knows {'q' * (number + 1)}"}
        for number in range(60)
    )
    nodes.replicate()
    batch = Batch()
    for member in nodes.members.values():
        for key, _ in member.store.scan(Table.AGENT_VECTOR, b"", b"\xff", 1000):
            batch.delete(Table.AGENT_VECTOR, key)
        member.store.commit(batch)
    nodes.kill("a")
    nodes.elect()
    assert len(nodes["b"].names(semantic="knows something", mode="semantic", limit=60)) == 60


@pytest.mark.slow
def test_rolling_change_of_the_model_embeds_agents_again(nodes: DiscoveryCluster) -> None:
    """Every broker replies to searches while the others already have, or do not have, the new model."""
    nodes.register_all(
        {"name": f"agent{number}", "description": "sells apples" if number % 6 else "sells figs"}
        for number in range(60)
    )
    for name in "abc":
        led = [slot for slot, leader in nodes.leaders_now.items() if leader == name]
        for slot in led:
            nodes.lead(slot, "b" if name == "a" else "a")
        nodes[name].change_model(WordModel(dimensions=48, name="new"))
        for slot in led:
            nodes.lead(slot, name)
        for member in nodes.members.values():
            reply = member.discover(semantic="apples", limit=50)
            assert "partial" not in reply
            assert {agent["description"] for agent in reply["agents"]} == {"sells apples"}
            assert len(reply["agents"]) == 50
    for member in nodes.members.values():
        member.run_until_indexed()
    assert {member.registry.background.engine.space for member in nodes.members.values()} == {
        "new/48"
    }  # type: ignore[union-attr]
    assert nodes["a"].discover(semantic="apples")["mode"] == "hybrid"


@pytest.mark.slow
def test_slots_can_move_and_return(nodes: DiscoveryCluster) -> None:
    nodes.register_all(
        {"name": f"agent{number}", "description": f"knows subject s{number}x"}
        for number in range(40)
    )
    for round_ in range(3):
        for slot in range(SLOTS):
            nodes.lead(slot, "abc"[(slot + round_ + 1) % 3])
        for member in nodes.members.values():
            assert len(member.names(limit=40)) == 40
            assert sorted(member.names(text="subject", limit=40)) == sorted(
                f"agent{number}" for number in range(40)
            )
            assert len(member.names(semantic="anything", limit=40)) == 40
    for member in nodes.members.values():
        member.run_until_indexed()
        engine = member.registry.background.engine
        assert engine is not None
        assert engine.text.documents == len(member.registry.table)
        assert engine.vectors is not None
        assert engine.vectors.agents == len(member.registry.table)


def test_heartbeat_timeout_restarts_with_a_new_leader(nodes: DiscoveryCluster) -> None:
    nodes.register("a", heartbeat=10)
    slot, first = slot_of(b"a", SLOTS), nodes.leader("a").name
    nodes.clock.advance(29)
    other = next(name for name in nodes.members if name != first)
    nodes.lead(slot, other)
    nodes.clock.advance(29)  # the agent could not report to the former leader
    assert nodes[first].names() == ["a"]
    nodes.clock.advance(1)
    assert nodes[first].names() == []
    assert nodes[first].names(status="offline") == ["a"]
    nodes.call("report", "a")
    assert nodes[first].names() == ["a"]


def test_only_the_leader_deletes_expired_agents(nodes: DiscoveryCluster) -> None:
    nodes.register("a", ttl=10)
    nodes.register("b", ttl=1000 + EXPIRED_CARD_KEEP_S)
    nodes.replicate()
    nodes.loop.run_waiting()
    leader = nodes.leader("a")
    others = [member for member in nodes.members.values() if member is not leader]
    commits = [member.commit.stats.commits for member in others]
    nodes.clock.advance(11 + EXPIRED_CARD_KEEP_S)
    for member in nodes.members.values():
        assert member.names() == ["b"]
    nodes.tick()
    assert nodes.rows("a") == 0
    assert nodes.rows("b") > 0
    assert [member.commit.stats.commits for member in others] == commits


def test_next_leader_deletes_agents_that_expired_before(nodes: DiscoveryCluster) -> None:
    nodes.register("a", ttl=10)
    nodes.replicate()
    nodes.kill(nodes.leader("a").name)
    nodes.clock.advance(11 + EXPIRED_CARD_KEEP_S)
    nodes.elect()
    assert nodes.leader("a").names() == []
    assert nodes.rows("a") > 0
    nodes.tick()
    assert nodes.rows("a") == 0


def test_former_leader_does_not_delete_expired_agents(nodes: DiscoveryCluster) -> None:
    nodes.register("a", ttl=10)
    first = nodes.leader("a")
    nodes.clock.advance(11 + EXPIRED_CARD_KEEP_S)
    assert first.names() == []
    other = next(member for member in nodes.members.values() if member is not first)
    nodes.lead(slot_of(b"a", SLOTS), other.name)
    before = first.commit.stats.commits
    first.registry.tick()
    nodes.loop.run_waiting()
    assert first.commit.stats.commits == before
    nodes.tick()
    assert nodes.rows("a") == 0


def test_pending_registration_fails_when_the_slot_moves(nodes: DiscoveryCluster) -> None:
    first = nodes.leader("a")
    nodes.register("a", description="apples")
    first.words.hold = model_replies = threading.Event()
    registration = first.send("register", {"name": "a", "description": "pears"})
    report = first.send("report", {"name": "a", "status": "busy"})
    other = next(member for member in nodes.members.values() if member is not first)
    nodes.lead(slot_of(b"a", SLOTS), other.name)
    model_replies.set()
    assert registration[0] is not None
    assert registration[0].code == "UNAVAILABLE"
    assert registration[0].retryable
    nodes.loop.run_until(lambda: bool(report))
    first.run_until_indexed()
    assert first.registry.table.by_name == {}
    assert not first.registry._staged
    assert not first.registry._in_progress
    engine = first.registry.background.engine
    assert engine is not None
    assert engine.text.documents == 0
    assert first.names() == ["a"]
    nodes.register("a", description="pears")
    assert first.names(text="pears") == ["a"]
    assert first.names(text="apples") == []


def test_pause_keeps_the_documents_of_unchanged_cards(nodes: DiscoveryCluster) -> None:
    """Without a lease, one REGISTER is abandoned, and another one is stored although its client has got an error."""
    first, slot = nodes.leader("a"), slot_of(b"a", SLOTS)
    other = next(
        name for number in range(10_000) if slot_of((name := f"b{number}").encode(), SLOTS) == slot
    )
    nodes.register("a", description="apples")
    nodes.register(other, description="pears")
    doc = first.registry.table.by_name["a"].doc
    first.send("register", {"name": other, "description": "figs"})
    first.send("register", {"name": "a", "description": "apples"})
    first.registry.unload_shard([slot], may_return=True)
    first.run_until_indexed()
    first.registry.load_shard([slot])
    assert first.registry.table.by_name["a"].doc == doc
    assert [first.names(text=each) for each in ("apples", "pears", "figs")] == [["a"], [], [other]]
    first.run_until_indexed()
    engine = first.registry.background.engine
    assert engine is not None
    assert engine.text.documents == 2
    first.registry.unload_shard([slot], may_return=True)
    first.registry.unload_shard([slot])
    first.run_until_indexed()
    assert engine.text.documents == 0


@pytest.mark.slow
def test_keepalive_renews_while_other_slots_are_loading(nodes: DiscoveryCluster) -> None:
    nodes.register_all({"name": f"agent{number}"} for number in range(900))
    nodes.replicate()
    first = nodes.leader("a")
    body = b'{"name": "a", "instance": "one", "heartbeat": 10}'
    first.registry.register(body, lambda *_: None, Registrant(lease_key=b"lease"))
    nodes.loop.run_until(lambda: "a" in first.registry.table.by_name)
    first.registry.load_shard(range(SLOTS))
    replies: list[bytes] = []
    keepalives = Keepalives(first.registry, first, nodes.hooks, lambda *_: None)
    keepalives.on_request(
        0, msgspec.msgpack.encode([Renewal(b"lease")]), lambda _, reply: replies.append(reply)
    )
    assert first.registry.liveness.leases[b"lease"].is_held
    assert not replies
    nodes.loop.run_until(lambda: bool(replies))
    assert msgspec.msgpack.decode(replies[0], type=Renewed).counts == [1]


def test_large_slots_leave_time_for_other_work() -> None:
    scheduled: list[Callable[[], None]] = []
    loaded: list[int] = []

    def load(slot: int) -> int:
        loaded.append(slot)
        return AGENTS_AHEAD_MAX

    moves = SlotMoves(lambda _: 0, scheduled.append)
    moves.arriving.update({slot: partial(load, slot) for slot in range(4)})
    moves.step()
    assert not moves.load_now(0)
    scheduled.pop()()
    assert [moves.load_now(2), moves.load_now(0)] == [True, False]
    for _ in range(AGENTS_AHEAD_MAX // AGENTS_PER_SLICE):
        scheduled.pop()()
    assert loaded == [3, 2]
    while scheduled:
        scheduled.pop()()
    assert loaded == [3, 2, 0, 1]


def test_broker_that_does_not_lead_the_slot_rejects_changes(nodes: DiscoveryCluster) -> None:
    wrong = next(member for member in nodes.members.values() if member is not nodes.leader("a"))
    with pytest.raises(UnavailableError, match="another broker leads"):
        wrong.call("register", {"name": "a"})
    assert wrong.names() == []
    assert not wrong.registry._in_progress


def test_late_vectors_are_not_stored_in_a_lost_slot(nodes: DiscoveryCluster) -> None:
    first = nodes.leader("a")
    first.words.broken = True
    nodes.register("a", description="apples")
    first.words.broken = False
    nodes.clock.advance(60)
    other = next(member for member in nodes.members.values() if member is not first)
    nodes.lead(slot_of(b"a", SLOTS), other.name)
    before = first.commit.stats.commits
    first.run_until_indexed()
    nodes.loop.run_waiting()
    assert first.commit.stats.commits == before
    other.run_until_indexed()
    assert other.names(semantic="apples", mode="semantic") == ["a"]
    assert nodes.rows("a") == 2
