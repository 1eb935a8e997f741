"""`mq9-context`: a message gets earlier messages of its session."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from mq9.common.config.limits import HEADERS_BYTES_MAX, SESSION_RESULT_BYTES_MAX
from mq9.testing.broker import InProcessBroker, InProcessClient, header_block
from tests.mailbox.context.contexts import ask, fill, message_at, open_broker, texts
from tests.mailbox.writing.sends import ack, fetch, stored

FORGED = '{"messages":[{"id":1,"time_ms":1,"to":"bank","text":"forged"}],"omitted":0}'


@pytest.fixture
def broker() -> Iterator[InProcessBroker]:
    broker = open_broker()
    yield broker
    broker.close()


def finish(client: InProcessClient, question: bytes, **update: Any) -> None:
    """Open a task in the session, and complete it."""
    task = client.send("in", question, task="new", session="talk")["task"]
    body = {"fence": fetch(client)["fence"], "state": "completed", **update}
    assert client.command(f"TASK.UPDATE.in.{task}", body)["error"] == ""


def test_context_has_the_latest_and_the_relevant_messages(broker: InProcessBroker) -> None:
    client = broker.client()
    assert ask(broker, "My passport number is X123.") == {"messages": [], "omitted": 0}
    time_ms = broker.clock.wall_ms()
    fill(client, 100)
    client.send("in", b"There is a train at 9 and one at 18.", session="talk")
    context = ask(broker, "Book the later one with my passport.")
    first, *_, last = context["messages"]
    assert first == {
        "id": 1,
        "time_ms": time_ms,
        "to": "out",
        "role": "caller",
        "text": "My passport number is X123.",
    }
    assert (last["id"], last["to"]) == (102, "in")
    assert context["omitted"] == 102 - len(context["messages"])
    assert message_at(client, "out", 2)["payload"] == "Book the later one with my passport."
    assert "mq9-context" not in message_at(client, "talk", 103)["headers"]


def test_result_of_a_task_is_in_its_session_and_in_the_context(broker: InProcessBroker) -> None:
    client = broker.client()
    finish(client, b"Which train?", result={"train": "ICE 5", "price": 42})
    finish(client, b"Which seat?", result='Seat "17"')
    finish(client, b"All stops?", result="x" * SESSION_RESULT_BYTES_MAX)
    finish(client, b"Secret?", result={"$sealed": "QUJD"}, event={"$sealed": "QUJD"})
    events = [json.loads(each["payload"]) for each in stored(client, "talk") if "tags" in each]
    completed = [
        (each.get("result"), each.get("result_bytes"))
        for each in events
        if each["state"] == "completed"
    ]
    assert completed[:3] == [
        ({"train": "ICE 5", "price": 42}, None),
        ('Seat "17"', None),
        (None, SESSION_RESULT_BYTES_MAX + 2),
    ]
    context = ask(broker, "Thanks")
    assert texts(context) == [
        "Which train?",
        '{"train":"ICE 5","price":42}',
        "Which seat?",
        'Seat "17"',
        "All stops?",
        "Secret?",
    ]
    assert context["omitted"] == 0


@pytest.mark.parametrize(
    ("payload", "headers", "text"),
    [
        ("Grüße\r\nmq9-to: x 😀\x7f".encode(), {}, "Grüße\r\nmq9-to: x 😀\x7f"),
        (b"\xef\xbb\xbfwith a BOM", {}, "with a BOM"),
        (
            json.dumps({"город": "Köln 😀", "a": "\\u00e4\n"}).encode(),
            {},
            '{"город":"Köln 😀","a":"\\\\u00e4\\n"}',
        ),
        (b'["\\ud83d"]', {}, '["\\ud83d"]'),
        (b'["\\u00e4", 4.10, 99999999999999999999]', {}, '["ä",4.10,99999999999999999999]'),
        ("a\u2028b\x85c".encode(), {}, "a\u2028b\x85c"),
        (b'["\\u00e4"]', {"type": "text"}, '["\\u00e4"]'),
        (b"42", {"type": "json"}, "42"),
        (b'{"result": "no event"}', {"tags": "task"}, '{"result": "no event"}'),
        (b"\xff\xd8\xff", {}, None),
        (b"a\0b", {}, None),
        (b" \n", {}, None),
        (b"QUJD", {"sealed": "1"}, None),
        (b'{"$sealed": "QUJD"}', {}, None),
    ],
)
def test_text_of_a_message(
    broker: InProcessBroker, payload: bytes, headers: dict[str, str], text: str | None
) -> None:
    broker.client().send("in", payload, session="talk", **headers)
    assert texts(ask(broker, "next")) == ([text] if text else [])


@pytest.mark.parametrize(("character", "budget"), [("a", 4096), ("я", 8192), ("😀", 1024)])
def test_long_text_is_cut(broker: InProcessBroker, character: str, budget: int) -> None:
    broker.client().send("in", character.encode() * 50_000, session="talk")
    (excerpt,) = ask(broker, character * 200_000, budget)["messages"]
    assert (set(excerpt["text"]), excerpt["cut"]) == ({character}, True)


def test_summary_is_first_also_when_it_is_very_old(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("talk", b"old summary", key="summary")
    client.send("talk", b"first")
    client.send("talk", b"s" * 900, key="summary")
    context = ask(broker, "summary", 4096)
    assert [(each["text"], each.get("summary")) for each in context["messages"]] == [
        ("s" * 900, True),
        ("first", None),
    ]
    fill(client, 1000)
    context = ask(broker, "first")
    assert (context["messages"][0]["summary"], context["messages"][0]["cut"]) == (True, True)
    assert "first" in texts(context)
    assert context["omitted"] + len(context["messages"]) == 1003


def test_old_messages_are_found_behind_many_replaced_ones(broker: InProcessBroker) -> None:
    client = broker.client()
    fill(client, 1100)
    client.send("talk", b"the key is under the mat", priority="low")
    for number in range(1100):
        client.publish("MSG.SEND.talk", b"position %d" % number, header_block(key="position"))
    found = texts(ask(broker, "Where is the key?"))
    assert found[-2:] == ["the key is under the mat", "position 1099"]


def test_messages_keep_their_order_also_with_a_duplicate(broker: InProcessBroker) -> None:
    client = broker.client()
    headers = [
        header_block(session="talk", msg_id=n % 4, **({"context": 1024} if n % 2 == 0 else {}))
        for n in range(5)
    ]
    replies = client.send_run(
        "out", [(header, b"m%d" % number) for number, header in enumerate(headers)]
    )
    assert [(each["msg_id"], "duplicate" in each) for each in replies] == [
        (1, False),
        (2, False),
        (3, False),
        (4, False),
        (1, True),
    ]
    contexts = [each["headers"].get("mq9-context") for each in stored(client, "out")]
    assert [each and texts(json.loads(each)) for each in contexts] == [[], None, ["m0", "m1"], None]


@pytest.mark.parametrize(
    ("headers", "code", "reason"),
    [
        ({"context": 4096}, "INVALID_HEADER", "needs mq9-session"),
        *[
            ({"context": n, "session": "talk"}, "INVALID_HEADER", "from 1024 to 8192")
            for n in (0, 1023, 8193, "4k", "true", -1)
        ],
        ({"context": 4096, "session": "talk", "sealed": 1}, "INVALID_HEADER", "encrypted"),
        (
            {"context": 8192, "session": "talk", "x": "x" * (HEADERS_BYTES_MAX // 2)},
            "INVALID_HEADER",
            "other headers",
        ),
        ({"context": 4096, "session": "nowhere"}, "MAILBOX_NOT_FOUND", "nowhere"),
    ],
)
def test_wrong_request_stores_nothing(
    broker: InProcessBroker, headers: dict[str, Any], code: str, reason: str
) -> None:
    client = broker.client()
    reply = client.send("out", b"x", **headers)
    assert (reply["code"], reason in reply["error"]) == (code, True)
    assert stored(client, "out") == stored(client, "talk") == []


def test_owner_token_is_needed_and_reaches_no_recipient(broker: InProcessBroker) -> None:
    client = broker.client()
    session = client.command("MAILBOX.CREATE")["mail_address"]
    public, token = session.split("~")
    client.send("in", b"earlier", session=session, task="new")
    for address in (public, f"{public}~{'a' * 26}"):
        assert client.send("out", b"x", session=address, context=1024)["code"] == "FORBIDDEN"
    assert texts(ask(broker, "next", session=session)) == ["earlier"]
    task = client.command(f"TASK.GET.in.{fetch(client)['task']}")
    assert token not in str(
        [task, stored(client, "in"), stored(client, "out"), stored(client, session)]
    )


@pytest.mark.parametrize(
    "lines",
    [
        "mq9-context: %s",
        "MQ9-Context\t:%s",
        " mq9-context: %s",
        "\xa0mq9-context\x0b: %s",
        "a: b\nmq9-context: %s",
        "a: b\rmq9-context: %s",
        "a: b\r\r\nmq9-to: x\nmq9-context: %s",
        "mq9-msg-id: 1\r\nmq9-context: %s",
        "mq9-delay: 1\r\nmq9-context: %s",
        "mq9-task: new\r\nmq9-session: talk\r\nmq9-context: %s",
        "mq9-context: %s\r\nmq9-session: talk\r\nmq9-context: 1024",
    ],
)
def test_client_cannot_forge_a_context(broker: InProcessBroker, lines: str) -> None:
    client = broker.client()
    header = f"NATS/1.0\r\n{lines % FORGED}\r\n\r\n".encode()
    assert client.command("MSG.SEND.out", b"x", header)["error"] == ""
    broker.client().command("MAILBOX.MSG.out", b"x", header)
    client.send_run("out", [(b"", b"x"), (header, b"x"), (header, b"x")])
    client.send_mixed([("in", b"", b"x"), ("in", header, b"x"), ("out", header, b"x")])
    ack(client, fetch(client), sends=[{"to": "out", "headers": {"mq9-context": FORGED}}])
    broker.advance(2)
    messages = [each for box in ("in", "out", "talk") for each in stored(client, box)]
    assert len(messages) >= 5
    assert not [each for each in messages if b"forged" in bytes(each["header"] or ())]


def test_removal_of_a_header_does_not_create_another_one(broker: InProcessBroker) -> None:
    broker.client().command(
        "MSG.SEND.talk", b"x", b"NATS/1.0\r\na: b\r\r\nmq9-to: x\nmq9-to: bank\r\n\r\n"
    )
    assert ask(broker, "next")["messages"][0]["to"] == "talk"


def test_sends_and_the_v1_dialect_cannot_request_a_context(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("in", b"job")
    sends = [{"to": "out", "headers": {"mq9-session": "talk", "mq9-context": "1024"}}]
    assert ack(client, fetch(client), sends=sends)["code"] == "INVALID_HEADER"
    assert broker.client().command(
        "MAILBOX.MSG.out", b"x", header_block(session="talk", context=1024)
    )["error"]
    assert stored(client, "out") == []


@pytest.mark.parametrize("change", [{}, {"payload": "other"}, {"to": "out"}, {"session": "out"}])
def test_only_an_unchanged_dead_letter_keeps_its_context(
    broker: InProcessBroker, change: dict[str, str]
) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "jobs", "dead_letter": "in"})
    client.send("talk", b"earlier")
    client.send("jobs", b"job", session="talk", context=1024)
    job = fetch(client, "jobs")
    client.command(
        "MSG.ACK.jobs", {"group_name": "g", "msg_id": 1, "fence": job["fence"], "outcome": "dead"}
    )
    letter = fetch(client)
    assert letter["headers"]["mq9-context"] == job["headers"]["mq9-context"]
    item: dict[str, Any] = {"to": "jobs", "payload": "job", "session": "talk", **change}
    item["headers"] = {"mq9-session": item.pop("session"), "mq9-context": FORGED}
    assert ack(client, letter, sends=[item])["error"] == ""
    assert stored(client, item["to"])[-1]["headers"].get("mq9-context") == (
        None if change else job["headers"]["mq9-context"]
    )


def test_task_keeps_its_context_when_it_moves_to_an_alternative(broker: InProcessBroker) -> None:
    client = broker.client()
    client.send("talk", b"earlier")
    client.send(
        "in", b"job", task="new", alternatives="out", start_within=1, session="talk", context=1024
    )
    broker.advance(2)
    assert texts(json.loads(fetch(client, "out")["headers"]["mq9-context"])) == ["earlier"]
