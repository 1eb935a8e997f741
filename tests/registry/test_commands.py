"""REGISTER, REPORT, UNREGISTER, and the DISCOVER replies after them."""

import json
import threading
from typing import Any

import pytest

from broker_node.storage.interface import Table
from mq9.common.config.limits import AGENT_NAME_BYTES_MAX, AGENT_RECORD_BYTES_MAX
from mq9.errors import CapacityError, Mq9Error, NotFound, RequestError
from tests.registry.broker import RegistryBroker, WordModel
from tests.registry.conftest import MakeBroker
from tests.support.full_store import FullStore

CARD = {
    "name": "Geo",
    "description": "Maps and routes",
    "version": "2.1",
    "skills": [{"id": "r", "name": "route", "tags": ["maps"]}],
}


def only(reply: dict[str, Any]) -> dict[str, Any]:
    assert reply["error"] == ""
    assert len(reply["agents"]) == 1
    agent: dict[str, Any] = reply["agents"][0]
    return agent


def test_reply_contains_body_with_broker_fields(broker: RegistryBroker) -> None:
    body = {
        "name": "geo",
        "mailbox": "mq9://host/geo.inbox",
        "payload": "finds routes",
        "own": {"deep": [1, None]},
        "score": "mine",
    }
    broker.call("register", body)
    agent = only(broker.discover())
    assert agent["name"] == "geo"
    assert agent["mailbox"] == "geo.inbox"
    assert agent["mailbox_uri"] == "mq9://host/geo.inbox"
    assert agent["payload"] == agent["description"] == "finds routes"
    assert agent["own"] == {"deep": [1, None]}
    assert json.loads(agent["agent_info"]) == body
    assert agent["agent_id"] == "geo"
    assert agent["status"] == "online"
    assert agent["state"] == "active"
    assert agent["last_seen"] == broker.clock.wall_ms() // 1000
    assert isinstance(agent["score"], float)
    assert "expires_at" not in agent


@pytest.mark.parametrize("form", ["object", "text", "payload text", "payload object"])
def test_reply_contains_card_as_object(broker: RegistryBroker, form: str) -> None:
    text = json.dumps(CARD)
    forms: dict[str, dict[str, Any]] = {
        "object": {"agent_card": CARD},
        "text": {"agent_card": text},
        "payload text": {"payload": text},
        "payload object": {"payload": CARD},
    }
    broker.register("geo", **forms[form])
    agent = only(broker.discover(text="maps"))
    assert agent["agent_card"] == CARD
    assert agent["description"] == "Maps and routes"
    assert isinstance(agent["payload"], str)


def test_name_and_mailbox_default_to_each_other(broker: RegistryBroker) -> None:
    broker.call("register", {"mailbox": "mq9://broker/a.b"})
    broker.call("register", {"name": "c", "mailbox": None})
    assert [(agent["name"], agent["mailbox"]) for agent in broker.discover()["agents"]] == [
        ("c", "c"),
        ("a.b", "a.b"),
    ]


def test_command_finds_agent_by_mailbox(broker: RegistryBroker) -> None:
    broker.register("geo", mailbox="geo.inbox")
    broker.call("report", {"mailbox": "mq9://any/geo.inbox", "status": "busy"})
    assert only(broker.discover())["status"] == "busy"
    broker.call("unregister", {"mailbox": "geo.inbox"})
    assert broker.names() == []


def test_report_is_stored_and_extends_ttl(broker: RegistryBroker) -> None:
    broker.register("geo", ttl=60)
    broker.clock.advance(50)
    broker.call("report", {"name": "geo", "status": "busy", "load": 0.5})
    agent = only(broker.discover())
    assert agent["report"] == {"name": "geo", "status": "busy", "load": 0.5}
    assert agent["last_seen"] == broker.clock.wall_ms() // 1000
    assert agent["expires_at"] == broker.clock.wall_ms() // 1000 + 60
    broker.clock.advance(50)
    assert broker.names() == ["geo"]
    broker.restart()
    assert only(broker.discover())["report"]["load"] == 0.5
    broker.register("geo", ttl=60)
    assert "report" not in only(broker.discover())


@pytest.mark.parametrize("verb", ["report", "unregister"])
def test_unknown_agent_is_not_found(broker: RegistryBroker, verb: str) -> None:
    with pytest.raises(NotFound, match="agent not found"):
        broker.call(verb, {"name": "nobody"})


@pytest.mark.parametrize("verb", ["register", "report", "unregister"])
@pytest.mark.parametrize(
    ("body", "text"),
    [
        (b"", "payload must not be empty"),
        (b"  ", "payload must not be empty"),
        (b"{}", "agent name must not be empty"),
        (b'{"name":"","mailbox":null}', "agent name must not be empty"),
        (b'{"name":7}', "name must be a string"),
        (b"[]", "must be a JSON object"),
        (b"hello", "not JSON"),
        (b'{"name":"\xff"}', "not JSON"),
        (b'{"name":"a"', "not JSON"),
        (b'{"name":"a\\u0000b"}', "not printable"),
        (json.dumps({"name": "a" * (AGENT_NAME_BYTES_MAX + 1)}).encode(), "longer than"),
        (b'{"name":"a","deep":' + b"[" * 70 + b"]" * 70 + b"}", "more than 64 levels"),
        (b'{"name":"a","deep":' + b"[" * 10_000 + b"]" * 10_000 + b"}", "more than 64 levels"),
        (b'{"name":"a","pad":"' + b"x" * AGENT_RECORD_BYTES_MAX + b'"}', "too large"),
        (b'{"name":"a","pad":"' + b"x" * 10_000_000 + b'"}', "too large"),
    ],
)
def test_invalid_body_is_rejected(
    broker: RegistryBroker, verb: str, body: bytes, text: str
) -> None:
    with pytest.raises(RequestError, match=text):
        broker.call(verb, body)


@pytest.mark.parametrize(
    "fields",
    [{"ttl": -1}, {"ttl": "60"}, {"ttl": 1.5}, {"ttl": True}, {"ttl": 1 << 40}, {"heartbeat": -5}],
)
def test_invalid_duration_is_rejected(broker: RegistryBroker, fields: dict[str, Any]) -> None:
    with pytest.raises(RequestError, match="whole number of seconds"):
        broker.register("a", **fields)


def test_name_may_be_in_any_language(broker: RegistryBroker) -> None:
    broker.register("八字 agent", mailbox="bazi", description="天气")
    assert broker.names(text="天气") == ["八字 agent"]
    assert broker.names(name="八字 agent") == ["八字 agent"]
    broker.restart()
    assert broker.names(prefix="八字") == ["八字 agent"]


def test_new_revision_replaces_old_one_in_results(broker: RegistryBroker) -> None:
    broker.register("a", description="apples")
    broker.register("a", description="cherries")
    assert broker.names(text="apples") == []
    assert broker.names(text="cherries") == ["a"]
    assert broker.names(semantic="cherries", mode="semantic") == ["a"]
    assert len(broker.discover()["agents"]) == 1


def test_new_revision_replaces_old_one_in_indexes(broker: RegistryBroker) -> None:
    """The indexes once kept and counted every old revision until the next restart."""
    for number in range(5):
        broker.register("a", description=f"apples {number}")
    broker.run_until_indexed()
    engine = broker.registry.background.engine
    assert engine is not None
    assert engine.vectors is not None
    assert (engine.text.documents, engine.vectors.agents) == (1, 1)


def test_unregistered_agent_disappears_permanently(broker: RegistryBroker) -> None:
    broker.register("a", description="apples")
    broker.register("b", description="bananas")
    broker.call("unregister", {"name": "a"})
    for query in ({}, {"text": "apples"}, {"semantic": "apples"}, {"name": "a"}):
        assert "a" not in broker.names(**query)
    broker.restart()
    assert broker.names() == ["b"]
    assert not broker.store.get(Table.AGENT_VECTOR, b"a")


def test_unchanged_registration_is_not_embedded_again(
    broker: RegistryBroker, model: WordModel
) -> None:
    broker.register("a", description="apples")
    embedded = len(model.texts)
    broker.clock.advance(5)
    broker.register("a", description="apples")
    agent = only(broker.discover())
    assert agent["revision"] == 1
    assert agent["last_seen"] == broker.clock.wall_ms() // 1000
    assert len(model.texts) == embedded


def test_only_changed_texts_are_embedded(make_broker: MakeBroker) -> None:
    model = WordModel()
    broker = make_broker(model)
    broker.register("a", description="apples", note="one")
    broker.restart()
    model.texts.clear()
    broker.register("a", description="apples", note="two")
    assert model.texts == []
    assert broker.discover()["agents"][0]["revision"] == 2


def test_pipelined_commands_for_one_name_keep_their_order(broker: RegistryBroker) -> None:
    first = broker.send("register", {"name": "a", "description": "one"})
    report = broker.send("report", {"name": "a", "status": "busy"})
    second = broker.send("register", {"name": "a", "description": "two"})
    gone = broker.send("unregister", {"name": "a"})
    third = broker.send("register", {"name": "a", "description": "three", "mailbox": "box"})
    late = broker.send("report", {"mailbox": "box", "status": "idle"})
    answers = [first, report, second, gone, third, late]
    broker.loop.run_until(lambda: all(answers))
    assert [answer[0] for answer in answers] == [None] * 6
    agent = only(broker.discover())
    assert agent["description"] == "three"
    assert agent["status"] == "idle"
    assert agent["revision"] == 1
    broker.restart()
    assert only(broker.discover())["status"] == "idle"


def test_unregister_cancels_pending_register(broker: RegistryBroker) -> None:
    answers = [broker.send("register", {"name": "a"}), broker.send("unregister", {"name": "a"})]
    broker.loop.run_until(lambda: all(answers))
    broker.run_until_indexed()
    assert broker.names() == []
    with pytest.raises(NotFound):
        broker.send("unregister", {"name": "a"})


def test_agent_limit_rejects_new_agents_only(make_broker: MakeBroker) -> None:
    broker = make_broker(None, max_agents=2)
    broker.register("a")
    broker.register("b")
    with pytest.raises(CapacityError, match="2 agents"):
        broker.register("c")
    broker.register("b", description="an existing agent may register again")


def test_change_is_not_visible_if_store_fails(model: WordModel) -> None:
    store = FullStore()
    broker = RegistryBroker(lambda: store, model)
    broker.register("a", description="apples")
    store.full = True
    for verb, body in (
        ("register", {"name": "b"}),
        ("register", {"name": "a", "description": "pears"}),
        ("unregister", {"name": "a"}),
    ):
        with pytest.raises(Mq9Error, match="storage full"):
            broker.call(verb, body)
    broker.run_until_indexed()
    assert broker.names() == ["a"]
    assert broker.names(text="apples") == ["a"]
    assert broker.names(text="pears") == []
    store.full = False
    broker.register("b", description="bananas")
    broker.call("unregister", {"name": "a"})
    assert broker.names() == ["b"]
    broker.stop()


@pytest.mark.slow
def test_pending_registrations_are_limited(make_broker: MakeBroker, model: WordModel) -> None:
    broker = make_broker(model)
    broker.register("first")
    model.hold = threading.Event()
    blob = "word " * 150_000
    answers = []
    with pytest.raises(CapacityError, match="registrations are waiting"):
        for number in range(200):
            answers.append(
                broker.send(
                    "register", {"name": f"a{number}", "description": "large", "blob": blob}
                )
            )
            broker.loop.run_waiting()
    assert 80 < len(answers) < 100  # 64 MiB of bodies
    model.hold.set()
    broker.loop.run_until(lambda: all(answers))
    broker.register("one.more")
