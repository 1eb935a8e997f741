"""A large registry works in steps, and its results stay right if cards change between two steps."""

import math
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from broker_node.registry.agents import Agent, order_at
from broker_node.registry.deadlines import DEADLINES_MIN, Deadlines
from broker_node.registry.discovery import SEARCHED_ON_LOOP_MAX
from broker_node.registry.records import Registration, pack
from broker_node.registry.requests import parse_discover
from broker_node.registry.scans import RegistryScans, Steps, finish, sorted_in_steps
from broker_node.registry.visibility import Patterns, Rule, Visibility
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import agent_key, slot_of
from broker_node.storage.memory_store import MemoryStore
from mq9.common.config.limits import SCANS_PER_CONNECTION_MAX
from mq9.errors import Mq9Error
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from mq9.testing.clock import ManualClock, ManualLoop
from mq9.testing.work import WorkCounter
from tests.registry.broker import TIMEOUT_S, WordModel
from tests.registry.conftest import MakeBroker

CARDS = 2000
ITERATION_CALLS_MAX = 25_000  # 5 ms. Each counted case needs more than twice as many in all.
NAMES = [f"agent{number}" for number in range(CARDS)]  # in the order of their registration
BODY = b'{"description":"Sorts letters.","skills":[{"name":"stamp","description":"Stamps mail."}]}'
TTL_S = 60


class Fleet:
    """A broker that has started with CARDS equal agents."""

    def __init__(self) -> None:
        clock, store, batch = ManualClock(), MemoryStore(), Batch()
        now_ms = clock.wall_ms()
        for number, name in enumerate(NAMES):
            key, created_ms = (
                agent_key(name.encode(), slot_of(name.encode())),
                now_ms - CARDS + number,
            )
            times = created_ms, now_ms, TTL_S, 0
            card = Registration(name, name, "", 1, "", *times, "active", "", ("post",), BODY)
            batch.put(Table.AGENT, key, pack(key, card))
        store.commit(batch)
        self.host = InProcessBroker(store=store, clock=clock, embedding="none")
        self.loop, self.registry = self.host.loop, self.host.broker.registry
        self.registry.pauses.gap_ms_max = math.inf  # the time passes without ticks
        assert self.registry.background.loads.wait(TIMEOUT_S)
        self.client: InProcessClient = self.host.client()

    def reply(self, subject: bytes) -> dict[str, Any]:
        self.loop.run_until(lambda: any(each[0] == subject for each in self.client.received))
        return self.client.decode(subject)

    def ask(self, command: str, header: bytes = b"", **body: Any) -> dict[str, Any]:
        return self.reply(self.client.publish(f"AGENT.{command}", body, header))

    def in_short_iterations(self, action: Callable[[], Any]) -> Any:
        with WorkCounter(self.loop) as work:
            result = action()
        assert work.most <= ITERATION_CALLS_MAX < work.total / 2
        return result

    def replace_card(self, name: str, tags: tuple[str, ...]) -> None:
        """Give an agent another document at once, as the end of a REGISTER does."""
        table = self.registry.table
        agent = table.by_name[name]
        times = agent.created_ms, agent.last_seen_ms, TTL_S, 0
        card = Registration(name, name, "", 2, "", *times, "active", "", tags, BODY)
        table.put(agent, agent.doc + 10 * CARDS, card)


@pytest.fixture
def fleet() -> Iterator[Fleet]:
    fleet = Fleet()
    yield fleet
    fleet.host.close()


def names(reply: dict[str, Any]) -> list[str]:
    return [agent["name"] for agent in reply["agents"]]


@pytest.mark.slow
def test_searches_take_short_iterations(fleet: Fleet) -> None:
    def ask(command: str = "DISCOVER", header: bytes = b"", **body: Any) -> dict[str, Any]:
        return fleet.in_short_iterations(lambda: fleet.ask(command, header, **body))

    newest = NAMES[::-1]
    assert names(ask(limit=1000)) == newest[:1000]
    assert names(ask(limit=1000, page=2)) == newest[1000:]
    for filters in ({"status": "any"}, {"prefix": "agent"}, {"tags": ["post"]}):
        reply = ask(limit=500, **filters)
        assert (names(reply), reply["total"]) == (newest[:500], CARDS)
        reply = ask(text="letters", limit=500, explain=True, **filters)
        assert (len(set(names(reply))), reply["total"]) == (500, CARDS)
        assert sum("match" in agent for agent in reply["agents"]) == 50
    need = header_block(capability="sorts letters", agent_filter='{"prefix":"agent"}')
    assert ask("ROUTE", need)["agent"] in NAMES


@pytest.mark.slow
def test_registrations_become_active_in_slices_and_in_order(fleet: Fleet) -> None:
    # All cards wait for the indexing thread, and so come back in large groups.
    is_sent = threading.Event()
    indexer = fleet.registry.background.indexer
    index = indexer.index
    indexer.index = lambda *job: is_sent.wait(TIMEOUT_S) and index(*job)
    new = [f"new{number}" for number in range(600)]
    subjects = [fleet.client.publish("AGENT.REGISTER", {"name": name}) for name in new]
    fleet.loop.run()
    is_sent.set()
    fleet.in_short_iterations(
        lambda: fleet.loop.run_until(lambda: len(fleet.client.received) == len(new))
    )
    assert [subject for subject, _, _ in fleet.client.received] == subjects
    assert names(fleet.ask("DISCOVER", limit=len(new))) == new[::-1]


@pytest.mark.slow
def test_agents_that_expire_together_go_in_short_iterations(fleet: Fleet) -> None:
    fleet.host.clock.advance(TTL_S)
    fleet.in_short_iterations(fleet.loop.run)
    assert fleet.registry.table.available == 0
    fleet.in_short_iterations(lambda: fleet.host.advance(0.25))  # deletes their rows


@pytest.mark.slow
def test_no_request_sees_an_agent_that_waits_to_expire(fleet: Fleet) -> None:
    fleet.host.clock.jump_wall(TTL_S)
    reports = [
        fleet.client.publish("AGENT.REPORT", {field: name})
        for field, name in (("name", NAMES[-1]), ("mailbox", NAMES[-2]))
    ]
    search = fleet.client.publish("AGENT.DISCOVER", {})
    assert fleet.registry.table.available > CARDS / 2
    assert [fleet.reply(each).get("code") for each in reports] == ["AGENT_NOT_FOUND"] * 2
    assert fleet.reply(search)["total"] == 0


@pytest.mark.slow
def test_list_of_changing_cards_has_each_agent_once(fleet: Fleet) -> None:
    table = fleet.registry.table
    for filters in ({}, {"tags": ["post"]}, {"prefix": "agent"}):
        before = list(reversed(table.by_name))
        subject = fleet.client.publish("AGENT.DISCOVER", {"limit": 1000, **filters})
        iterations = 0
        while not fleet.client.received:
            table.remove(table.by_name[before[2 * iterations]])
            fleet.replace_card(before[2 * iterations + 1], ("post",))
            fleet.loop.turn()
            iterations += 1
        found = names(fleet.client.decode(subject))
        assert iterations > 10
        assert len(found) >= 1000 - iterations
        assert found == list(reversed(table.by_name))[: len(found)]


@pytest.mark.slow
def test_keyword_search_finds_cards_replaced_meanwhile(fleet: Fleet) -> None:
    background = fleet.registry.background
    is_replaced, search = threading.Event(), background.search_keywords
    background.search_keywords = lambda query: is_replaced.wait(TIMEOUT_S) and search(query)
    subject = fleet.client.publish("AGENT.DISCOVER", {"text": "letters", "prefix": "agent199"})
    fleet.loop.run()
    wanted = [name for name in NAMES if name.startswith("agent199")]
    for name in wanted:
        assert not fleet.ask("REGISTER", name=name, description="Sorts more letters.")["error"]
    # The thread removes the old cards from the index before it gets to this one.
    fleet.ask("REGISTER", name="last")
    is_replaced.set()
    assert sorted(names(fleet.reply(subject))) == sorted(wanted)


@pytest.mark.slow
def test_candidates_of_a_filter_are_current_at_the_last_step(fleet: Fleet) -> None:
    table = fleet.registry.table
    params = parse_discover(b'{"tags":["post"]}')
    steps = table.matching_docs(params, fleet.registry.expire(), None)
    for _ in range(5):
        next(steps)
    fleet.replace_card(NAMES[0], ("post",))
    fleet.replace_card(NAMES[1], ())
    table.remove(table.by_name[NAMES[2]])
    assert sorted(finish(steps)) == sorted(
        agent.doc for agent in table.by_name.values() if agent.tags
    )


@pytest.mark.slow
def test_changing_table_is_sorted_after_a_load(fleet: Fleet) -> None:
    table, now_ms = fleet.registry.table, fleet.registry.expire()

    def load(name: str, created_ms: int) -> None:
        table.load([Agent(name, b"00", doc=-created_ms, order=order_at(created_ms))], now_ms)

    load("old", 2)
    sorts = [table.sort_names(), table.count_newer(order_at(2))]
    for steps in sorts:
        next(steps)
    table.remove(table.by_name[NAMES[0]])
    fleet.replace_card(NAMES[1], ())
    load("older", 1)
    assert [finish(steps) for steps in sorts] == [None, CARDS - 1]
    assert list(table.by_name) == ["older", "old", *NAMES[1:]]
    assert table.names_with_prefix("") == sorted(table.by_name)


@pytest.mark.slow
def test_large_keyword_search_waits_for_no_model(make_broker: MakeBroker) -> None:
    broker = make_broker(model := WordModel())
    results = [
        broker.send("register", {"name": name}) for name in NAMES[: SEARCHED_ON_LOOP_MAX + 1]
    ]
    broker.loop.run_until(lambda: all(results))
    model.hold = threading.Event()
    by_meaning = broker.send_discover({"semantic": "letters"})
    assert broker.names(text="agent77") == ["agent77"]
    assert not by_meaning
    model.hold.set()


def test_removals_shrink_the_queue_and_lose_no_deadline() -> None:
    deadlines: Deadlines[Agent] = Deadlines(lambda agent: agent.expires_ms)
    agents = [Agent("", b"", 0, 0, expires_ms=1 + number) for number in range(3 * DEADLINES_MIN)]
    for agent in agents:
        deadlines.update(agent)
    removed = [agent for agent in agents if agent.expires_ms % 10]
    for count, agent in enumerate(removed, 1):
        agent.gone = True
        deadlines.drop_gone(len(agents) - count)
        if count == 2 * DEADLINES_MIN + 20:  # They are in two heaps at the moment.
            assert [each.expires_ms for each in deadlines.pop_due(25, 100)] == [10, 20]
    assert len(deadlines) < len(agents) / 2
    assert list(deadlines.pop_due(len(agents), len(agents))) == agents[29::10]


def test_sort_in_steps_is_stable() -> None:
    numbers = [number * 7919 % 1000 for number in range(1000)]
    expected = sorted(numbers, key=lambda number: number % 10)
    assert finish(sorted_in_steps(numbers, lambda number: number % 10)) == expected
    assert finish(sorted_in_steps(numbers, lambda number: number % 10, 150)) == expected[:150]


def test_scan_on_a_busy_broker_needs_fewer_iterations() -> None:
    """Otherwise the long iterations of other work would make searches time out."""

    def iterations(iteration_s: float) -> int:
        clock = ManualClock()
        loop = ManualLoop(clock)
        steps = (100 for _ in range(1000))
        RegistryScans(clock, loop.call_soon).run("alice", steps, pytest.fail)
        count = 0
        while loop.turn():
            clock.advance(iteration_s)
            count += 1
        return count

    assert iterations(0.02) < iterations(0) / 4


def test_no_scan_is_rejected_or_forgotten() -> None:
    """Clients may send any number of searches at once, and each gets one reply."""
    clock = ManualClock()
    scans = RegistryScans(clock, ManualLoop(clock).call_soon)
    results: list[Mq9Error | None] = []

    def search() -> Steps[None]:
        yield from [1000] * 5
        results.append(None)

    for _ in range(SCANS_PER_CONNECTION_MAX + 10):
        scans.run("alice", search(), results.append)
    assert results == [None] * 10
    scans.close()
    assert [each.code for each in results[10:]] == ["UNAVAILABLE"] * SCANS_PER_CONNECTION_MAX


@pytest.mark.slow
def test_agent_that_registers_during_a_sort_becomes_visible(fleet: Fleet) -> None:
    table = fleet.registry.table
    visibility = Visibility((Rule(Patterns.of(["ag>", "boss"]), Patterns.of([])),))
    steps = table.visible(visibility)
    next(steps)
    assert fleet.ask("REGISTER", name="boss", mailbox="boss")["error"] == ""
    assert "boss" in finish(steps)
    assert "boss" in finish(table.visible(visibility))


@pytest.mark.slow
def test_total_omits_the_agents_that_the_page_has_lost(fleet: Fleet) -> None:
    wanted = NAMES[:600]
    for name in NAMES[600:]:
        fleet.registry.table.remove(fleet.registry.table.by_name[name])
    subject = fleet.client.publish("AGENT.DISCOVER", {"limit": 1000, "tags": ["post"]})
    while not fleet.client.received:
        fleet.replace_card(wanted.pop(0), ())
        fleet.loop.turn()
    reply = fleet.client.decode(subject)
    assert reply["total"] == len(reply["agents"]) < 600


@pytest.mark.slow
def test_total_keeps_its_ranking_if_a_page_follows(fleet: Fleet) -> None:
    table, newest = fleet.registry.table, NAMES[::-1]
    subject = fleet.client.publish("AGENT.DISCOVER", {"limit": 1000})
    for _ in range(10):  # The ranking is complete, and the page is not.
        fleet.loop.turn()
    table.remove(table.by_name[newest[999]])
    reply = fleet.reply(subject)
    assert (reply["total"], len(reply["agents"])) == (CARDS, 999)


@pytest.mark.slow
def test_filter_never_shows_a_new_card_without_the_tag(fleet: Fleet) -> None:
    is_searched = threading.Event()
    indexer = fleet.registry.background.indexer
    index = indexer.index
    indexer.index = lambda *job: is_searched.wait(TIMEOUT_S) and index(*job)
    registration = fleet.client.publish("AGENT.REGISTER", {"name": NAMES[0], "tags": ["other"]})
    fleet.loop.run()
    found = fleet.ask("DISCOVER", name=NAMES[0], tags=["post"])
    is_searched.set()
    assert fleet.reply(registration)["error"] == ""
    assert ["other"] not in [agent.get("tags") for agent in found["agents"]]
