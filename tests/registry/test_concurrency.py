"""Concurrent registrations and queries, with the real threads of the registry."""

import random
import threading

from hypothesis import given, settings
from hypothesis import strategies as st

from broker_node.registry.embedding import Vectors
from tests.registry.broker import RegistryBroker, WordModel, memory_opener
from tests.registry.conftest import MakeBroker


def test_agent_is_found_after_register_reply(make_broker: MakeBroker, model: WordModel) -> None:
    """A DISCOVER by name, text or meaning finds the agent, while a hundred other agents register."""
    broker = make_broker(model)
    background = [
        broker.send("register", {"name": f"noise{number}", "description": f"noise number {number}"})
        for number in range(100)
    ]
    for number in range(30):
        broker.register(f"agent{number}", description=f"knows subject s{number}x")
        assert broker.names(name=f"agent{number}") == [f"agent{number}"]
        assert broker.names(text=f"s{number}x") == [f"agent{number}"]
        assert (
            broker.names(semantic=f"agent{number}: knows subject s{number}x", mode="semantic")[0]
            == f"agent{number}"
        )
        background.append(
            broker.send("register", {"name": f"more{number}", "description": "noise"})
        )
        broker.call("unregister", {"name": f"agent{number}"})
        assert broker.names(text=f"s{number}x") == []
    broker.loop.run_until(lambda: all(background))


def test_slow_model_does_not_delay_lists_and_keywords(
    make_broker: MakeBroker, model: WordModel
) -> None:
    broker = make_broker(model)
    broker.register("a", description="apples")
    model.hold = threading.Event()
    waiting = broker.send_discover({"semantic": "pears"})
    registering = broker.send("register", {"name": "b"})
    assert broker.names() == ["a"]
    assert broker.names(text="apples") == ["a"]
    assert not waiting
    assert not registering
    model.hold.set()
    broker.loop.run_until(lambda: bool(waiting and registering))


def test_waiting_queries_are_embedded_together(make_broker: MakeBroker) -> None:
    calls: list[int] = []

    class Counting(WordModel):
        def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
            calls.append(len(texts))
            return super().embed(texts, query=query)

    model = Counting()
    broker = make_broker(model)
    broker.register("a", description="apples")
    calls.clear()
    model.hold = threading.Event()
    waiting = [broker.send_discover({"semantic": f"question {number}"}) for number in range(12)]
    model.hold.set()
    broker.loop.run_until(lambda: all(waiting))
    assert sum(calls) == 12
    assert len(calls) <= 2


STEPS = st.lists(
    st.tuples(
        st.sampled_from(["register", "report", "unregister", "expire", "restart"]),
        st.integers(0, 4),
        st.integers(0, 3),
    ),
    max_size=25,
)


@settings(max_examples=25, deadline=None)
@given(STEPS, st.randoms(use_true_random=False))
def test_any_history_matches_a_dictionary(
    steps: list[tuple[str, int, int]], draw: random.Random
) -> None:
    """The result depends only on the order of the commands, not on the timing of the threads."""
    broker = RegistryBroker(memory_opener(), WordModel(dimensions=8))
    expected: dict[str, tuple[int, int]] = {}  # name -> body and expiry time
    running: set[str] = set()  # A restart gives these agents their whole `ttl` again.
    for verb, number, body in steps:
        name = f"agent{number}"
        known = name in expected and expected[name][1] > broker.clock.wall_ms()
        if verb == "register":
            is_heartbeat = known and expected[name][0] == body
            running = running | {name} if is_heartbeat else running - {name}
            broker.send("register", {"name": name, "description": f"body{body} x", "ttl": 20})
            expected[name] = (body, broker.clock.wall_ms() + 20_000)
        elif verb in ("report", "unregister") and known:
            settle(broker)
            broker.call(verb, {"name": name})
            if verb == "report":
                expected[name] = (expected[name][0], broker.clock.wall_ms() + 20_000)
                running.add(name)
            else:
                running.discard(name)
                del expected[name]
        elif verb == "expire":
            settle(broker)
            broker.clock.advance(7)
        elif verb == "restart":
            settle(broker)
            broker.restart()
            for each in running:
                expected[each] = (expected[each][0], broker.clock.wall_ms() + 20_000)
        if draw.random() < 0.3:
            settle(broker)
    settle(broker)
    live = {
        name: f"body{body} x"
        for name, (body, expiry_ms) in expected.items()
        if expiry_ms > broker.clock.wall_ms()
    }
    assert {agent["name"]: agent["description"] for agent in broker.discover()["agents"]} == live
    for body in range(4):
        found = broker.names(text=f"body{body}")
        assert sorted(found) == sorted(
            name for name, text in live.items() if text == f"body{body} x"
        )
    assert sorted(broker.names(semantic="body", mode="semantic")) == sorted(live) or not live
    broker.stop()


def settle(broker: RegistryBroker) -> None:
    """Wait until every command has a reply."""
    broker.loop.run_until(lambda: not broker.registry._in_progress and not broker.registry._staged)
