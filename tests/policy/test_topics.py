"""Rules by examples, with the real model."""

import base64
import json

import pytest

from bench import policy_topics
from broker_node.access.rules.policy import Policy, is_grant
from broker_node.policy.sentences import sentences_of
from mq9.common.config.limits import MODEL_QUEUE_BYTES_MAX, SENTENCE_CHARS_MAX, TOPIC_SENTENCES_MAX
from mq9.errors import Mq9Error
from mq9.testing.broker import header_block
from tests.mailbox.mailbox_with_users import good
from tests.policy.policy_mailboxes import PolicyMailboxes, desk  # noqa: F401  # a fixture
from tests.policy.samples import BANKING, EXAMPLES, HARMLESS

# ruff: noqa: F811  # the tests use the fixture


def test_model_reads_sentences_and_no_field_names() -> None:
    message = {
        "savings account": "a-17",
        "role": "user",
        "parts": [
            {"text": "Good morning.\nWhere is it? Tell me"},
            {"arguments": json.dumps({"account balance": "two words"})},
            {"raw": base64.b64encode("Viele Grüße aus Köln am Rhein".encode("utf-16")).decode()},
        ],
    }
    expected = ["Good morning.", "Where is it?", "Tell me", "Where is it? Tell me", "two words"]
    assert list(sentences_of(json.dumps(message).encode())) == [
        *expected,
        "Viele Grüße aus Köln am Rhein",
    ]
    lines = b'{"bank account": "first line"}\r\nplain text\r\n'
    assert list(sentences_of(lines)) == ["first line", "plain text"]
    assert " ".join(sentences_of(b"word " * 200)) == ("word " * 200).strip()


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ("example banking", "write example TOPIC TEXT"),
        ("example Banking my balance", "write example TOPIC TEXT"),
        ("example card my balance", "the name card is in use"),
        ("example banking " + "x" * (SENTENCE_CHARS_MAX + 1), "at most 300 characters"),
        ("check > bankng=reject", "did you mean banking"),
    ],
)
def test_wrong_line_names_its_problem(line: str, problem: str) -> None:
    with pytest.raises(Mq9Error, match=f"line 1: .*{problem}"):
        Policy(f"{line}\n{EXAMPLES}")


def test_example_is_any_text_and_a_user_can_have_its_name() -> None:
    examples = Policy("example orders  Where is order # 7?").checks.examples
    assert examples.topics_by_text == {"Where is order # 7?": {"orders"}}
    assert is_grant("example may send box")


@pytest.mark.slow
def test_topic_is_rejected_tagged_or_held(desk: PolicyMailboxes) -> None:
    desk.use("banking=reject")
    attached = json.dumps({"raw": base64.b64encode(BANKING.encode()).decode()})
    for text in (BANKING, json.dumps({"text": BANKING}), f"{HARMLESS} " * 99 + BANKING, attached):
        assert desk.offer(text)["findings"] == {"banking": 1}
    good(desk.offer(json.dumps({BANKING: HARMLESS})))
    desk.use("banking=tag")
    good(desk.offer(BANKING))
    stored = desk.boss.command("MSG.QUERY.box")["messages"]
    assert [each.get("tags") for each in stored] == [None, ["policy:banking"]]
    desk.use("banking=quarantine into=review")
    assert desk.offer(BANKING)["quarantined"]
    assert desk.offer(BANKING, header_block(task="new"))["code"] == "POLICY_VIOLATION"


@pytest.mark.slow
def test_new_examples_apply_to_a_known_text(desk: PolicyMailboxes) -> None:
    desk.use("banking=reject")
    good(desk.offer("What does the stock of Acme cost?"))
    desk.use("banking=reject", "example banking What does the stock of Acme cost?")
    assert desk.offer("What does the stock of Acme cost?")["code"] == "POLICY_VIOLATION"


@pytest.mark.slow
def test_topic_applies_to_the_content_of_tasks(desk: PolicyMailboxes) -> None:
    desk.use("banking=reject")
    run, step = desk.start(), {"kind": "step", "name": "a", "value": {"result": BANKING}}
    for reply, place in (
        (desk.store(run, step), "step"),
        (desk.update(run, "completed", result=BANKING), "result"),
    ):
        assert reply["error"] == f"content policy: banking (1) in the {place}"
    sends = [{"to": "box", "payload": "Bring an umbrella"}]
    good(desk.update(run, "working", event=HARMLESS, sends=sends))  # it waits twice
    desk.use("banking=tag")
    good(desk.update(run, "completed", result=BANKING))
    assert desk.tags(run) == ["policy:banking"]


@pytest.mark.slow
@pytest.mark.parametrize(("last", "shown"), [("Have a nice day", True), (BANKING[:-1], False)])
def test_live_output_is_shown_sentence_by_sentence(
    desk: PolicyMailboxes, last: str, shown: bool
) -> None:
    desk.use("banking=reject")
    run = desk.start()
    for word in f"{HARMLESS} {BANKING} {last}".split():
        desk.emit(run, f" {word}")
    assert desk.shown(run) == f" {HARMLESS}"
    good(desk.update(run, "completed"))
    assert desk.shown(run) == f" {HARMLESS}" + f" {last}" * shown


@pytest.mark.slow
def test_long_message_is_partial_and_delays_no_other_user() -> None:
    with PolicyMailboxes() as desk:
        desk.use("banking=reject")
        long = "\n".join(f"line {number} follows" for number in range(TOPIC_SENTENCES_MAX + 1))
        eve = desk.eve
        waiting = eve.publish("MSG.SEND.box", long.encode())
        good(desk.request("boss", "MSG.SEND.box", HARMLESS.encode()))
        assert not eve.received
        desk.host.loop.run_until(lambda: bool(eve.received))
        assert eve.decode(waiting)["findings"] == {"partial": 1}


@pytest.mark.slow
@pytest.mark.parametrize(("actions", "code"), [("", "UNAVAILABLE"), ("unchecked=tag", None)])
def test_flood_is_no_way_around_a_topic(actions: str, code: str | None) -> None:
    with PolicyMailboxes() as desk:
        desk.use(f"banking=reject {actions}")
        eve, payload = desk.eve, BANKING.encode().ljust(MODEL_QUEUE_BYTES_MAX // 30)
        subjects = [eve.publish("MSG.SEND.box", payload) for _ in range(30)]
        desk.host.loop.run_until(lambda: len(eve.received) == len(subjects))
        assert {eve.decode(each).get("code") for each in subjects} == {code, "POLICY_VIOLATION"}
        stored = desk.boss.command("MSG.QUERY.box")["messages"]
        assert all(each["tags"] == ["policy:unchecked"] for each in stored)


@pytest.mark.slow
def test_task_does_not_move_past_a_topic(desk: PolicyMailboxes) -> None:
    desk.grant("eve may send >", "check talk banking=reject", EXAMPLES)
    good(
        desk.eve.send(
            "box", BANKING.encode(), task="new", alternatives="talk,other", start_within=5
        )
    )
    desk.wait(5)
    assert (desk.ready("talk"), len(desk.ready("other"))) == ([], 1)


@pytest.mark.slow
def test_quality_on_the_development_data() -> None:
    """Every third request, because the model is slow."""
    judge, (examples, requests) = policy_topics.Judge(), policy_topics.clinc("requests.jsonl")
    topics = {each.topic for each in examples}
    rates = policy_topics.mean([judge.rates(examples, requests[::3], each) for each in topics])
    assert (rates.caught >= 0.9, rates.wrongly <= 0.015) == (True, True)
