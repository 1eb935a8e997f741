"""The options of a task apply to each later message of it."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from mq9.common.config.limits import TAGS_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.mailbox.leaps import leap
from tests.mailbox.tasks.commands import fetch, get, send, update
from tests.mailbox.unreliable import Cluster
from tests.mailbox.writing.sends import stored

OPTIONS = {
    "priority": "urgent",
    "tags": "a,b",
    "fair_key": "acme",
    "attempt_timeout": "4",
    "max_deliver": "2",
    "retry_delay": "50",
    "storage": "archive",
    "session": "talk",
}
HEADERS = {"mq9-" + name.replace("_", "-"): value for name, value in OPTIONS.items()}


@pytest.fixture
def broker(tmp_path: Path) -> Iterator[InProcessBroker]:
    broker = InProcessBroker(tmp_path, sync=False)
    broker.client().command(
        "MAILBOX.CREATE", {"name": "box", "dead_letter": "letters", "retention": "until_acked"}
    )
    broker.client().command("MAILBOX.CREATE", {"name": "talk"})
    yield broker
    broker.close()


def ask(client: InProcessClient) -> dict[str, Any]:
    """A worker fetches the only message that waits, and asks."""
    (message,) = fetch(client)
    assert update(client, message, state="input-required", event="May I?")["error"] == ""
    return message


@pytest.mark.parametrize(
    "event", ["none", "restart", "first message deleted", "record of an earlier release"]
)
def test_each_answer_has_the_options_of_its_task(broker: InProcessBroker, event: str) -> None:
    client = broker.client()
    task = send(client, b"work", "box", **OPTIONS)["task"]
    first = ask(client)
    if event == "restart":
        broker.restart()
        client = broker.client()
    elif event == "first message deleted":
        assert client.command(f"MSG.DELETE.box.{first['msg_id']}")["deleted"]
    elif event == "record of an earlier release":
        partition = broker.broker.partition
        found = partition.tasks.store.find(partition.mailboxes.find(b"box", None), task.encode())
        assert found is not None
        found.record.first = found.record.options = None
    for _ in range(3):
        send(client, b"yes", task=task, if_generation=get(client, task)["generation"])
        answer = ask(client)
        assert (answer["payload"], answer["priority"], answer["tags"]) == (
            "yes",
            "urgent",
            ["a", "b"],
        )
        assert HEADERS.items() <= answer["headers"].items()
    assert [each["priority"] for each in stored(client, "talk") if each["payload"] == "yes"] == [
        "urgent"
    ] * 3


def test_options_and_input_survive_a_change_of_leader() -> None:
    cluster = Cluster()
    client = cluster.client()
    client.command("MAILBOX.CREATE", {"name": "box", "dead_letter": "letters"})
    client.command("MAILBOX.CREATE", {"name": "talk"})
    task = send(client, b"the input", "box", **OPTIONS)["task"]
    ask(client)
    cluster.restart()
    client = cluster.client()
    send(client, b"yes", task=task)
    (answer,) = fetch(client)
    assert HEADERS.items() <= answer["headers"].items()
    client.command(
        "MSG.ACK.box", {"group_name": "g", "msg_id": answer["msg_id"], "outcome": "dead"}
    )
    cluster.advance(5)
    assert [each["payload"] for each in stored(client, "letters")] == ["the input"]
    cluster.close()


def test_limits_of_attempts_apply_after_an_answer(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, attempt_timeout=4, max_deliver=2, retry_delay=50)["task"]
    ask(client)
    send(client, b"yes", task=task)
    assert len(fetch(client)) == 1
    broker.advance(5)
    assert get(client, task)["reason"] == "the attempt took longer than 4 s"
    broker.advance(45)
    assert fetch(client) == []
    broker.advance(20)
    assert len(fetch(client)) == 1
    broker.advance(5)
    fetch(client)
    assert get(client, task)["state"] == "failed"


def test_answer_counts_for_the_fair_key_of_its_task(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.UPDATE.box", {"key_limit": 1})
    task = send(client, fair_key="acme")["task"]
    ask(client)
    send(client, b"other", fair_key="acme")
    (other,) = fetch(client)
    send(client, b"yes", task=task)
    send(client, b"and more", task=task)
    assert fetch(client) == []
    update(client, other, state="completed")
    (answer,) = fetch(client)
    client.command("MSG.ACK.box", {"group_name": "g", "msg_id": answer["msg_id"]})
    assert [answer["payload"], ask(client)["payload"]] == ["yes", "and more"]


def test_group_with_a_tag_filter_gets_the_answer(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, tags="gpu")["task"]
    body = {
        "group_name": "g",
        "deliver": "earliest",
        "tags": ["gpu"],
        "config": {"max_wait_ms": 0, "fence": True},
    }
    (message,) = client.command("MSG.FETCH.box", body)["messages"]
    update(client, message, state="input-required")
    send(client, b"yes", task=task)
    assert [each["payload"] for each in client.command("MSG.FETCH.box", body)["messages"]] == [
        "yes"
    ]


def test_message_adds_options_and_replaces_none(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, priority="low", tags="a", fair_key="acme")["task"]
    send(
        client,
        b"more",
        task=task,
        priority="critical",
        tags="b, a",
        fair_key="other",
        max_deliver=7,
    )
    (first,) = fetch(client)
    client.command("MSG.ACK.box", {"group_name": "g", "msg_id": first["msg_id"]})
    later = ask(client)
    assert (later["priority"], later["tags"]) == ("low", ["a", "b"])
    assert (later["headers"]["mq9-fair-key"], later["headers"]["mq9-max-deliver"]) == ("acme", "7")
    refusal = send(client, task=task, tags=",".join(map(str, range(TAGS_MAX))))
    assert (refusal["code"], get(client, task)["state"]) == ("INVALID_HEADER", "input-required")


def test_repeated_answer_names_its_task(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, priority="low")["task"]
    ask(client)
    first = send(client, b"yes", task=task, msg_id="1")
    assert send(client, b"yes", task=task, msg_id="1") == first | {"duplicate": True}


def test_answer_with_another_session_is_copied_to_both(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "notes"})
    task = send(client, session="talk")["task"]
    ask(client)
    send(client, b"yes", task=task, session="notes")
    assert [
        [each["payload"] for each in stored(client, box)].count("yes") for box in ("talk", "notes")
    ] == [1, 1]


def test_dead_letter_after_an_answer_is_the_input(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client, b"the input", max_deliver=1, priority="low")["task"]
    first = ask(client)
    leap(broker.loop, 600)  # `until_acked` would remove another message in this time
    send(client, b"yes", task=task)
    (answer,) = fetch(client)
    client.command(
        "MSG.ACK.box",
        {"group_name": "g", "msg_id": answer["msg_id"], "outcome": "dead", "reason": "no rooms"},
    )
    (letter,) = stored(client, "letters")
    assert (letter["payload"], letter["priority"], letter["headers"]["mq9-max-deliver"]) == (
        "the input",
        "low",
        "1",
    )
    assert letter["headers"]["mq9-dead-letter-original-id"] == str(first["msg_id"])
    assert (letter["headers"]["mq9-dead-letter-error"], get(client, task)["state"]) == (
        "no rooms",
        "failed",
    )
    leap(broker.loop, 600)
    assert stored(client, "box") == []


def test_input_is_removed_after_the_end_of_its_task(broker: InProcessBroker) -> None:
    client = broker.client()
    task = send(client)["task"]
    ask(client)
    leap(broker.loop, 600)
    assert len(stored(client, "box")) == 1
    client.command(f"TASK.CANCEL.box.{task}")
    leap(broker.loop, 600)
    assert stored(client, "box") == []
