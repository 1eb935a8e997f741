"""TTL, heartbeats, states, versions, restarts, and changes of the embedding model."""

from pathlib import Path

import pytest

from broker_node.registry.records import VERSIONS_KEPT
from broker_node.storage.interface import Batch, Table
from broker_node.storage.layout import agent_key
from broker_node.storage.records import label
from mq9.common.config.limits import EXPIRED_CARD_KEEP_S, EXPIRED_CARDS_MAX
from mq9.errors import NotFound
from mq9.testing.broker import InProcessBroker
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.conftest import MakeBroker
from tests.registry.steps import fitting

GEO = {
    "agent_card": {
        "name": "Geo",
        "description": "maps",
        "skills": [{"id": "r", "name": "route", "description": "plans routes"}],
    }
}


def rows(broker: RegistryBroker) -> int:
    """Number of rows of agents in the store."""
    return sum(
        len(broker.store.scan(table, b"", b"\xff" * 8, 10_000))
        for table in (Table.AGENT, Table.AGENT_VECTOR)
    )


def tick(broker: RegistryBroker) -> None:
    broker.registry.tick()
    broker.loop.run_waiting()


# --- Time -------------------------------------------------------------------------------------------------------


def test_expired_agent_is_missing_from_next_reply(broker: RegistryBroker) -> None:
    broker.register("a", ttl=10, description="apples")
    broker.register("b", description="apples")
    broker.clock.advance(9.9)
    assert broker.names() == ["b", "a"]
    broker.clock.advance(0.1)
    for query in ({}, {"text": "apples"}, {"semantic": "apples"}):
        reply = broker.discover(**query)
        assert [agent["name"] for agent in reply["agents"]] == ["b"]
        assert reply["total"] == 1
    with pytest.raises(NotFound):
        broker.call("report", {"name": "a"})
    broker.clock.advance(EXPIRED_CARD_KEEP_S)
    tick(broker)
    assert rows(broker) == 2  # the registration and the vectors of b


def test_rows_of_expired_agent_are_deleted_after_restart(broker: RegistryBroker) -> None:
    broker.register("a", ttl=70)
    broker.register("a", ttl=70, note="again")
    broker.call("report", {"name": "a"})
    broker.run_until_indexed()
    # an agent that reports until the broker stops would get its `ttl` again
    broker.clock.advance(60)
    tick(broker)
    broker.stop()
    broker.clock.advance(11)
    broker.start()
    assert broker.names() == []
    tick(broker)
    assert rows(broker) == 3  # routing keeps the card, its vectors and a last report
    broker.clock.advance(EXPIRED_CARD_KEEP_S)
    tick(broker)
    assert rows(broker) == 0


def test_expired_name_can_register_again(broker: RegistryBroker) -> None:
    broker.register("a", ttl=10, description="apples")
    broker.register("a", ttl=10, description="pears")
    broker.clock.advance(11)
    broker.register("a", description="cherries")
    tick(broker)
    agent = broker.discover(name="a")["agents"][0]
    assert agent["description"] == "cherries"
    assert agent["revision"] == 1
    assert broker.names(name="a", version="2") == []
    broker.restart()
    assert broker.names(text="cherries") == ["a"]


def test_agent_that_expires_during_register_stays(broker: RegistryBroker) -> None:
    broker.register("a", ttl=10, description="apples")
    broker.clock.advance(9.9)
    answers = broker.send("register", {"name": "a", "ttl": 10, "description": "apples"})
    broker.clock.advance(0.2)
    assert broker.send_discover({})[0]["agents"] == []
    broker.loop.run_until(lambda: bool(answers))
    assert answers == [None]
    assert broker.names() == ["a"]
    assert broker.names(text="apples") == ["a"]


@pytest.mark.slow
def test_expired_rows_are_deleted_in_steps(make_broker: MakeBroker) -> None:
    broker = make_broker(None)
    answers = [broker.send("register", {"name": f"a{number}", "ttl": 5}) for number in range(2500)]
    broker.loop.run_until(lambda: all(answers))
    broker.clock.advance(6)
    assert broker.discover()["total"] == 0
    left = []
    for _ in range(3):
        tick(broker)
        left.append(rows(broker))
    # The first 1,500 agents lose their row, and each of the others gains a last report.
    assert left == [1500, 1000 + 500, 2 * EXPIRED_CARDS_MAX]


def test_newest_unregistered_agents_leave_their_cards(make_broker: MakeBroker) -> None:
    broker = make_broker(None, max_agents=2)
    for name in "abcd":
        broker.register(name, description="apples")
        broker.call("unregister", {"name": name})
    tick(broker)
    assert (fitting(broker, "apples", with_retired=True), rows(broker)) == ({"c", "d"}, 4)
    assert broker.names(status="any") == []
    with pytest.raises(NotFound):
        broker.call("unregister", {"name": "d"})


@pytest.mark.parametrize("verbs", [("register", "unregister"), ("unregister", "register")])
def test_card_survives_requests_in_one_commit(broker: RegistryBroker, verbs: tuple[str]) -> None:
    broker.register("a", description="apples")
    answers = [broker.send(verb, {"name": "a", "description": "apples"}) for verb in verbs]
    broker.loop.run_until(lambda: all(answers))
    for step in (tick, RegistryBroker.restart):
        step(broker)
        assert broker.names(text="apples") == (["a"] if verbs[-1] == "register" else [])
        assert fitting(broker, "apples", with_retired=True) == {"a"}


def test_agent_without_heartbeats_is_offline(broker: RegistryBroker) -> None:
    broker.register("a", heartbeat=10, description="apples")
    broker.register("b", description="apples")
    broker.clock.advance(29)
    assert broker.names() == ["b", "a"]
    broker.clock.advance(1)
    for query in ({}, {"text": "apples"}, {"semantic": "apples"}):
        reply = broker.discover(**query)
        assert [agent["name"] for agent in reply["agents"]] == ["b"]
        assert reply["total"] == 1
    assert broker.names(status="offline") == ["a"]
    assert broker.names(status="any", semantic="apples") == ["a", "b"]
    broker.call("report", {"name": "a"})
    assert broker.names() == ["b", "a"]


def test_heartbeat_setting_applies_to_all_agents(make_broker: MakeBroker) -> None:
    broker = make_broker(None, agent_heartbeat_s=5)
    broker.register("a")
    broker.clock.advance(16)
    assert broker.names() == []
    broker.restart()
    assert broker.names() == ["a"]  # agents could not report while the broker was down
    broker.clock.advance(16)
    assert broker.names() == []


def test_agent_can_report_that_it_is_unavailable(broker: RegistryBroker) -> None:
    broker.register("a", description="apples")
    broker.call("report", {"name": "a", "status": "offline"})
    assert broker.names(semantic="apples") == []
    broker.restart()
    assert broker.names() == []
    broker.call("report", {"name": "a", "status": "busy"})
    assert broker.names() == ["a"]
    assert broker.names(status="busy") == ["a"]
    assert broker.names(status="online") == []


# --- States and versions ----------------------------------------------------------------------------------------


def test_deprecated_agent_is_listed_and_revoked_agent_is_not(broker: RegistryBroker) -> None:
    broker.register("old", state="deprecated", description="apples")
    broker.register("bad", state="revoked", description="apples")
    assert [
        (agent["name"], agent["state"]) for agent in broker.discover(text="apples")["agents"]
    ] == [("old", "deprecated")]
    assert broker.names() == ["old"]
    assert broker.names(state="revoked") == ["bad"]
    assert broker.names(state="revoked", text="apples") == ["bad"]
    assert broker.names(state="active") == []


def test_register_keeps_revoked_state(broker: RegistryBroker) -> None:
    broker.register("bad", state="revoked")
    broker.register("bad", description="a new body")
    assert broker.names() == []
    broker.restart()
    broker.register("bad", description="another new body")
    assert broker.names() == []
    broker.register("bad", state="active")
    assert broker.names() == ["bad"]
    broker.call("report", {"name": "bad", "state": "revoked"})
    assert broker.names() == []
    broker.restart()
    assert broker.names() == []


def test_version_filter_selects_old_revision(broker: RegistryBroker) -> None:
    for number in range(1, 4):
        broker.register("a", version=f"1.{number}", description=f"text {number}")
    assert broker.discover(name="a")["agents"][0]["description"] == "text 3"
    for version, revision in (("1", 1), ("1.2", 2), (3, 3), ("1.3", 3)):
        agents = broker.discover(name="a", version=version)["agents"]
        assert [agent["description"] for agent in agents] == [f"text {revision}"]
        assert agents[0]["revision"] == revision
    assert broker.names(name="a", version="9") == []
    broker.restart()
    assert broker.discover(name="a", version="1")["agents"][0]["description"] == "text 1"


def test_number_of_stored_versions_is_limited(broker: RegistryBroker) -> None:
    for number in range(1, VERSIONS_KEPT + 6):
        broker.register("a", description=f"text {number}")
    assert broker.names(name="a", version="4") == []
    assert broker.names(name="a", version="5") == ["a"]
    broker.call("unregister", {"name": "a"})
    assert rows(broker) == 3  # Routing keeps the newest card, its vectors and a last report.


# --- Restarts ---------------------------------------------------------------------------------------------------


def test_restart_loads_agents_and_vectors(broker: RegistryBroker, model: WordModel) -> None:
    broker.register("geo", **GEO)
    broker.register("b", description="books and maps", tags=["shop"])
    before = broker.discover(semantic="plans routes")
    model.texts.clear()
    broker.restart()
    broker.run_until_indexed()
    after = broker.discover(semantic="plans routes")
    assert model.texts == ["plans routes"]  # the query
    assert after == before
    assert broker.names(text="books") == ["b"]
    assert broker.names(tags=["shop"]) == ["b"]
    assert broker.names() == ["b", "geo"]


def test_missing_vectors_are_created_after_restart(
    broker: RegistryBroker, model: WordModel
) -> None:
    """A broker can crash after the commit of an agent and before the commit of its vectors."""
    broker.register("geo", **GEO)
    batch = Batch()
    batch.delete(Table.AGENT_VECTOR, agent_key(b"geo"))
    broker.run_until_indexed()
    broker.store.commit(batch)
    model.texts.clear()
    broker.restart()
    broker.run_until_indexed()
    assert len(model.texts) == 2
    assert broker.store.get(Table.AGENT_VECTOR, agent_key(b"geo"))
    assert broker.names(semantic="plans routes", mode="semantic") == ["geo"]


@pytest.mark.parametrize("table", [Table.AGENT, Table.AGENT_VECTOR])
def test_corrupt_row_is_ignored_and_logged(
    broker: RegistryBroker, table: Table, caplog: pytest.LogCaptureFixture
) -> None:
    broker.register("geo", **GEO)
    broker.register("b", description="books")
    broker.run_until_indexed()
    key = agent_key(b"geo")
    value = bytearray(broker.store.get(table, key) or b"")
    value[len(value) // 2] ^= 1
    batch = Batch()
    batch.put(table, key, bytes(value))
    broker.store.commit(batch)
    broker.restart()
    broker.run_until_indexed()
    if table == Table.AGENT:
        assert broker.names() == ["b"]
        assert broker.names(text="maps") == []
    else:
        assert broker.names(semantic="plans routes", mode="semantic")[0] == "geo"
    assert label(key) in caplog.text
    broker.register("geo", **GEO)
    assert broker.names(text="maps") == ["geo"]


def test_change_of_model_embeds_all_agents_again(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model, store="lmdb")
    broker.register("geo", **GEO)
    broker.register("b", description="books")
    other = WordModel(dimensions=12, name="other")
    broker.provider = other
    broker.restart()
    broker.run_until_indexed()
    assert len(other.texts) == 3
    assert broker.names(semantic="plans routes", mode="semantic")[0] == "geo"
    model.texts.clear()
    broker.provider = model
    broker.restart()
    broker.run_until_indexed()
    assert model.texts == []  # the store still contains the vectors of the first model
    assert broker.discover(semantic="routes", mode="semantic")["mode"] == "semantic"


def test_registry_follows_new_dimensions_of_model(make_broker: MakeBroker) -> None:
    broker = make_broker(WordModel(dimensions=16))
    broker.register("geo", **GEO)
    broker.provider = WordModel(dimensions=24)
    broker.restart()
    broker.run_until_indexed()
    broker.register("b", description="books")
    broker.run_until_indexed()
    assert sorted(broker.names(semantic="books", mode="semantic")) == ["b", "geo"]


def test_agents_are_embedded_when_failed_model_recovers(
    make_broker: MakeBroker, model: WordModel
) -> None:
    broker = make_broker(model)
    model.broken = True
    broker.register("geo", **GEO)
    assert broker.names(text="maps") == ["geo"]
    assert broker.discover(semantic="maps")["mode"] == "keyword"
    model.broken = False
    broker.clock.advance(3600)
    broker.run_until_indexed()
    assert broker.discover(semantic="plans routes", mode="semantic")["mode"] == "semantic"


def test_close_completes_waiting_requests(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model, store="memory")
    broker.register("a", description="apples")
    answers = broker.send_discover({"semantic": "apples"})
    later = broker.send("register", {"name": "b"})
    broker.stop()
    broker.loop.run_waiting()
    assert answers
    assert later
    broker.start()


def test_broker_stops_while_an_agent_is_indexed(tmp_path: Path) -> None:
    """The result of the indexing thread arrives when the store is closed. The client still gets its reply."""
    broker = InProcessBroker(tmp_path, embedding="none")
    client = broker.client()
    reply = client.publish("AGENT.REGISTER", {"name": "a", "payload": "apples"})
    assert broker.loop._has_call.wait(20)
    broker.broker.close()
    broker.loop.run()
    assert client.decode(reply)["error"] == ""
