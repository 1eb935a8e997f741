"""A context with the embedding model, the archive and the audit log, and the memory that contexts need."""

import json
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.context import conversations, replay
from broker_node.access.rules.principal import Identity, Principal
from broker_node.mailbox.shared.histories import Histories
from broker_node.registry.embedder import Embedder
from mq9.common.config.limits import CONTEXT_EMBEDDING_S
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.audit_events import events
from tests.mailbox.context.contexts import ask, fill, open_broker, texts
from tests.mailbox.writing.sends import stored
from tests.registry.broker import WordModel


@pytest.fixture
def model() -> WordModel:
    return WordModel()


@pytest.fixture
def broker(model: WordModel) -> Iterator[InProcessBroker]:
    broker = open_broker(embedding="minilm")
    broker.broker.registry.background._make_embedder = lambda _, clock: Embedder(model, None, clock)
    yield broker
    broker.close()


def histories_of(broker: InProcessBroker) -> Histories:
    return broker.broker.partition.contexts.histories


def wait_for_vectors(broker: InProcessBroker) -> None:
    broker.loop.run_until(lambda: not histories_of(broker).is_embedding)


def user(broker: InProcessBroker, name: str) -> InProcessClient:
    broker.broker.access.load("anyone may send, receive, manage >")
    client = broker.client()
    client.access = broker.broker.access.access_of(
        Identity(Principal(name), "key", ""), "192.0.2.1"
    )
    return client


def test_message_is_found_by_its_meaning_also_after_a_restart(tmp_path: Path) -> None:
    broker = open_broker(tmp_path, embedding="minilm")
    allergy, question = "She is allergic to peanuts.", "Which food must the restaurant avoid?"
    broker.client().send("talk", allergy.encode())
    fill(broker.client(), 40)
    broker.restart()
    ask(broker, "Hello")
    wait_for_vectors(broker)
    assert allergy in texts(ask(broker, question))
    broker.close()


def test_each_earlier_message_is_embedded_once(broker: InProcessBroker, model: WordModel) -> None:
    fill(broker.client(), 40)
    ask(broker, "first")
    wait_for_vectors(broker)
    assert len(set(model.texts)) == len(model.texts) >= 41
    ask(broker, "second")
    wait_for_vectors(broker)
    assert sum(text.startswith("Status") for text in model.texts) == 40


def test_words_count_while_the_model_is_slow_or_fails(
    broker: InProcessBroker, model: WordModel
) -> None:
    client = broker.client()
    client.send("talk", b"my passport")
    fill(client, 40)
    model.hold = hold = threading.Event()
    reply = client.publish("MSG.SEND.out", b"passport", header_block(session="talk", context=1024))
    broker.advance(CONTEXT_EMBEDDING_S)
    assert client.decode(reply)["msg_id"] == 1
    assert "my passport" in texts(json.loads(stored(client, "out")[0]["headers"]["mq9-context"]))
    model.broken = True
    hold.set()
    assert "my passport" in texts(ask(broker, "passport"))
    assert len(stored(client, "out")) == 2


@pytest.mark.parametrize(
    ("command", "code"),
    [
        ("MAILBOX.REMOVE.talk", "MAILBOX_NOT_FOUND"),
        ("MAILBOX.REMOVE.out", "MAILBOX_NOT_FOUND"),
        ("MSG.DELETE.talk.1", None),
    ],
)
def test_changes_while_the_model_works(
    broker: InProcessBroker, model: WordModel, command: str, code: str | None
) -> None:
    client = broker.client()
    client.send("talk", b"my secret")
    model.hold = hold = threading.Event()
    reply = client.publish("MSG.SEND.out", b"secret", header_block(session="talk", context=1024))
    broker.loop.run()
    assert client.command(command)["error"] == ""
    for name in ("talk", "out"):
        client.command("MAILBOX.CREATE", {"name": name})
    hold.set()
    wait_for_vectors(broker)
    assert client.decode(reply).get("code") == code
    assert [each["headers"]["mq9-context"] for each in stored(client, "out")] == (
        [] if code else ['{"messages":[],"omitted":0}']
    )
    assert histories_of(broker).waiting.used == 0


def test_one_user_cannot_take_all_space_for_waiting_messages(
    broker: InProcessBroker, model: WordModel
) -> None:
    eve, bob = user(broker, "eve"), user(broker, "bob")
    histories_of(broker).waiting.limit = 100_000
    eve.send("talk", b"earlier")
    model.hold = hold = threading.Event()
    replies = [
        eve.publish("MSG.SEND.out", b"x", header_block(session="talk", context=1024))
        for _ in range(30)
    ]
    assert eve.decode(replies[-1])["code"] == "LIMIT_EXCEEDED"
    assert bob.send("out", b"y", session="in", context=1024)["error"] == ""
    # it does not wait behind those of eve
    assert bob.send("out", b"y", session="talk")["error"] == ""
    eve.close()
    hold.set()
    broker.loop.run_until(lambda: not histories_of(broker).waiting.used)


def test_user_with_most_memory_loses_its_oldest_sessions() -> None:
    broker = open_broker()
    eve, bob, histories = user(broker, "eve"), user(broker, "bob"), histories_of(broker)
    histories.memory.limit = 20_000
    fill(bob, 10)
    bob.send("out", b"x", session="talk", context=1024)
    of_bob = histories.memory.of("bob")
    sessions = [f"session{number}" for number in range(8)]
    for session in sessions:
        eve.command("MAILBOX.CREATE", {"name": session})
        eve.send(session, b"needle of %b" % session.encode())
        fill(eve, 40, session)
    for session in sessions * 2:
        eve.send("in", b"needle", session=session, context=1024)
        assert f"needle of {session}" in stored(eve, "in")[-1]["headers"]["mq9-context"]
        assert histories.memory.used <= 20_000
    assert histories.memory.of("bob") == of_bob > 0
    for session in ("talk", *sessions):
        eve.command(f"MAILBOX.REMOVE.{session}")
    assert histories.memory.used == 0
    broker.close()


def test_context_contains_archived_messages(tmp_path: Path) -> None:
    broker = open_broker(tmp_path, archive_after_s=0, archive_block=151)
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "old", "storage": "archive"})
    client.send_run("old", [(b"", b"my passport"), (b"", b"your passport")])
    fill(client, 300, "old")
    broker.advance(60)
    assert (
        broker.broker.archive.last_id(broker.broker.partition.mailboxes.find(b"old", None).id, 302)
        == 302
    )
    assert {"my passport", "your passport"} <= set(texts(ask(broker, "passport", session="old")))
    client.command("MSG.DELETE.old.1")
    assert "my passport" not in texts(ask(broker, "passport", session="old"))
    broker.close()


def test_audit_log_names_the_messages_that_a_context_has_read() -> None:
    broker = open_broker(audit_retention_s=3600)
    fill(broker.client(), 2)
    alice = broker.client("alice")
    alice.send_run("out", [(header_block(session="talk", context=1024), b"x")] * 2)
    own = [
        each
        for each in events(broker)
        if each.get("user") == "alice" and each["command"] != "TRANSFER"
    ]
    found = [(each["command"], each["mailbox"], each["msg_ids"]) for each in own]
    assert found == [
        ("CONTEXT", "talk", [[1, 2]]),
        ("MSG.SEND", "out", [[1, 1]]),
        ("CONTEXT", "talk", [[1, 3]]),
        ("MSG.SEND", "out", [[2, 2]]),
    ]
    broker.close()


@pytest.mark.slow
def test_selection_is_better_than_the_latest_messages() -> None:
    broker = open_broker()
    shares = [share for _, share in replay(broker, conversations()["mixed"], 4096)]
    broker.close()
    assert sum(shares) / len(shares) > 0.55  # the latest messages alone give 0.43
