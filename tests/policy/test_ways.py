"""Every way into a mailbox, on one broker and in a cluster, compared with a model of the policy."""

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import pytest

from broker_node.access.rules.policy import OPERATOR
from mq9.testing.broker import InProcessBroker, header_block
from tests.access.ways import TargetMailbox, marks_of
from tests.policy.samples import AWS_KEY, CARD, IBAN
from tests.policy.ways import LATER, NO_QUARANTINE, WAYS, acknowledge, site, take

__all__ = ["site"]  # a fixture

SEND: Final = "eve may send target"
ACTIONS: Final = ["tag", "quarantine", "reject"]
VALUES: Final = {"card": CARD, "iban": IBAN, "secret": AWS_KEY}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=marks_of(way)) for name, way in WAYS.items()]
)
def test_same_result_as_the_model(site: TargetMailbox, name: str) -> None:
    way: Callable[[TargetMailbox, bytes, str], None] = WAYS[name]
    if name == "AGENT.SEND" and len(site.brokers) > 1:
        way = WAYS["SEND"]  # these brokers share no registry
    site.prepare(way)
    generator, target = random.Random(name), "$js.S" if site.streams else "target"
    for number, single in enumerate(ACTIONS * 4):
        actions = dict(zip(VALUES, generator.sample(ACTIONS, 3), strict=True))
        is_exempt = number >= 9
        words = " ".join(f"{kind}={action}" for kind, action in actions.items())
        exempt = site.user.replace("anyone", "anonymous") if is_exempt else "anna"
        site.grant(
            SEND, "check other any=reject", f"check {target} {words} into=review unless={exempt}"
        )
        kinds = generator.sample(list(VALUES), generator.randrange(4))
        kinds = kinds if 3 <= number < 9 else [kind for kind in VALUES if actions[kind] == single]
        text = " ".join([f"message {number}", *(VALUES[kind] for kind in kinds)])
        way(site, text.encode(), "normal")

        kinds = [] if is_exempt and name not in LATER else kinds
        action = max((actions[kind] for kind in kinds), key=ACTIONS.index, default="accept")
        action = (
            "reject"
            if action == "quarantine" and (name in NO_QUARANTINE or site.streams)
            else action
        )
        expected = [(text, {f"policy:{kind}" for kind in kinds})]
        for address, is_there in (
            ("target", action in ("accept", "tag")),
            ("review", action == "quarantine"),
        ):
            found = [(each["payload"], set(each.get("tags", ()))) for each in take(site, address)]
            assert found == (expected if is_there else []), (address, words, text)


def test_run_keeps_its_order_around_findings(site: TargetMailbox) -> None:
    site.grant(SEND, "check > card=reject iban=tag secret=quarantine into=review")
    site.eve.send("target", b"0")
    texts = ["1", "2", CARD, "3", "4", IBAN, "5", AWS_KEY, CARD, CARD, "6", "7"]
    replies = site.eve.send_run("target", [(b"", each.encode()) for each in texts])
    assert [each.get("msg_id") for each in replies] == [
        2,
        3,
        None,
        4,
        5,
        6,
        7,
        -1,
        None,
        None,
        8,
        9,
    ]
    assert replies[2] == {
        "error": "content policy: card (1) in the payload",
        "code": "POLICY_VIOLATION",
        "findings": {"card": 1},
        "line": "check > card=reject iban=tag secret=quarantine into=review",
    }
    assert replies[7] == {"error": "", "msg_id": -1, "quarantined": True}


def test_one_rejected_message_rejects_the_whole_request(site: TargetMailbox) -> None:
    site.grant(SEND, "check > card=reject secret=quarantine into=review")
    reply = acknowledge(
        site, [{"to": "target", "payload": each} for each in ("fine", AWS_KEY, CARD)]
    )
    assert reply["code"] == "POLICY_VIOLATION"
    assert take(site, "target") == take(site, "review") == []


def test_retry_gets_the_reply_of_the_first_attempt(site: TargetMailbox) -> None:
    site.grant(SEND)
    assert site.eve.send("target", CARD.encode(), msg_id="a")["msg_id"] == 1
    for action in ("quarantine into=review", "quarantine into=review", "reject", "tag"):
        site.grant(SEND, f"check > card={action}")
        assert site.eve.send("target", CARD.encode(), msg_id="a") == {
            "error": "",
            "msg_id": 1,
            "duplicate": True,
        }
        assert site.eve.send("target", CARD.encode(), msg_id="b")["quarantined"]
    assert len(take(site, "target")) == len(take(site, "review")) == 1


def test_quarantine_has_the_origin_and_the_options(site: TargetMailbox) -> None:
    site.grant(SEND, "check > secret=quarantine into=review")
    for _ in range(2):  # the key replaces nothing there, and the message does not expire
        site.eve.send(
            "target",
            AWS_KEY.encode(),
            key="k",
            ttl=1,
            tags="a",
            priority="urgent",
            dead_letter_from="forged",
        )
    first, _ = take(site, "review")
    assert (first["priority"], first["tags"]) == ("urgent", ["a", "policy:secret"])
    expected = {"from": "target", "reason": "policy", "error": "secret (1)", "sender": "eve"}
    assert {name: first["headers"][f"mq9-dead-letter-{name}"] for name in expected} == expected
    assert (first["headers"]["mq9-key"], first["headers"]["mq9-ttl"]) == ("k", "1")
    assert site.eve.command("MSG.QUERY.review")["code"] == "FORBIDDEN"
    assert site.eve.command("MSG.QUERY.review~" + "a" * 26)["code"] == "MAILBOX_NOT_FOUND"


def test_only_a_permitted_message_reaches_the_quarantine(site: TargetMailbox) -> None:
    site.grant("check > any=quarantine into=review")
    codes = [
        site.eve.send(address, b"x")["code"]
        for address in ("target", "target~" + "a" * 26, "own.missing")
    ]
    assert codes == ["FORBIDDEN", "MAILBOX_NOT_FOUND", "MAILBOX_NOT_FOUND"]
    assert "in memory" in site.eve.send(site.own_box(storage="memory"), b"x")["error"]
    assert take(site, "review") == []


def test_full_quarantine_rejects(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("")
    broker = InProcessBroker(
        access_file=str(tmp_path / "access"), embedding="none", max_mailbox_messages=2
    )
    site = TargetMailbox(broker)
    site.grant(SEND, "check > any=quarantine into=review")
    assert [site.eve.send("target", b"x").get("code") for _ in range(3)] == [
        None,
        None,
        "MAILBOX_FULL",
    ]
    broker.close()


@pytest.mark.parametrize("reviewer", ["operator", "unless", "other"])
def test_who_can_release_a_message(site: TargetMailbox, reviewer: str) -> None:
    line = "check target secret=quarantine into=review"
    site.grant(SEND, line)
    site.eve.send("target", AWS_KEY.encode())
    site.grant(
        SEND, "eve may receive review", line + (" unless=eve" if reviewer == "unless" else "")
    )
    if reviewer == "operator":
        site.eve.access = site.brokers[0].broker.access.access_of(OPERATOR, "127.0.0.1")
    job = site.fetch("review", fence=True)
    body = {
        "group_name": "g",
        "msg_id": 1,
        "fence": job["fence"],
        "sends": [{"to": "target", "payload": AWS_KEY}],
    }
    reply = site.eve.command("MSG.ACK.review", body)
    assert ("can release it" in reply["error"]) is (reviewer == "other")
    assert len(take(site, "target")) == (reviewer != "other")
    assert len(take(site, "review")) == 1
    if reviewer == "operator":  # its other messages are checked
        assert site.eve.send("target", AWS_KEY.encode())["quarantined"]


def test_dead_letter_passes_its_line_once(site: TargetMailbox) -> None:
    site.grant("check > card=reject unless=eve")
    box = site.own_box(dead_letter="own.dead")
    site.eve.send(box, CARD.encode())
    site.fetch(box)
    site.eve.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    assert len(take(site, "own.dead")) == 1


def _running_task(site: TargetMailbox, **headers: str) -> tuple[str, dict[str, str]]:
    box = site.own_box()
    task = site.eve.send(box, b"job", task="new", **headers)["task"]
    return f"{box}.{task}", {"fence": site.fetch(box, fence=True)["fence"]}


def test_values_of_a_task_have_the_line_of_its_mailbox(site: TargetMailbox) -> None:
    site.grant("check own.> card=reject secret=quarantine iban=tag into=review")
    task, fence = _running_task(site)
    for field, value in (
        ("result", CARD),
        ("event", {"text": f"\n{CARD}"}),
        ("snapshot", [AWS_KEY]),
    ):
        reply = site.eve.command(f"TASK.UPDATE.{task}", {**fence, field: value})
        assert (reply["code"], reply["error"].endswith(f"in the {field}")) == (
            "POLICY_VIOLATION",
            True,
        )
    assert (
        site.eve.command(f"TASK.UPDATE.{task}", {**fence, "state": "completed", "result": IBAN})[
            "state"
        ]
        == "completed"
    )


def test_session_with_another_line_gets_no_forbidden_event(site: TargetMailbox) -> None:
    site.grant(SEND, "check target card=reject iban=tag")
    task, fence = _running_task(site, session="target")
    for value in (CARD, IBAN):
        assert not site.eve.command(f"TASK.UPDATE.{task}", {**fence, "event": value})["error"]
    site.brokers[0].advance(2)
    found = site.boss.command("MSG.QUERY.target", {"encoding": "text"})["messages"]
    assert [
        each["tags"] for each in found if CARD in each["payload"] or IBAN in each["payload"]
    ] == [["task", "policy:iban"]]


@pytest.mark.parametrize("way", ["UPDATE", "CANCEL", "ACK", "TERM", "result of a window"])
def test_task_can_fail_without_the_text_that_was_found(site: TargetMailbox, way: str) -> None:
    site.grant("check own.> card=reject")
    task, fence = _running_task(site)
    box, reason = task.rpartition(".")[0], f"declined: {CARD}"
    requests: dict[str, tuple[str, bytes | dict[str, Any]]] = {
        "UPDATE": (f"TASK.UPDATE.{task}", {**fence, "state": "failed", "reason": reason}),
        "CANCEL": (f"TASK.CANCEL.{task}", {"reason": reason}),
        "ACK": (
            f"MSG.ACK.{box}",
            {**fence, "group_name": "g", "msg_id": 1, "outcome": "dead", "reason": reason},
        ),
        "TERM": (f"MSG.DONE.{box}.{fence['fence']}-1", f"+TERM {reason}".encode()),
        "result of a window": (f"MSG.DONE.{box}.{fence['fence']}-1", reason.encode()),
    }
    site.eve.command(*requests[way])
    state = site.eve.command(f"TASK.GET.{task}")
    assert state["state"] in ("failed", "canceled")
    assert "content policy: card (1) in the re" in str(state)
    assert CARD not in str(state)


def test_context_has_the_line_of_the_recipient(site: TargetMailbox) -> None:
    site.grant(SEND, "check target card=reject iban=tag")
    session = site.own_box()
    for text in (f"pay with {CARD}", f"or with {IBAN}"):
        site.eve.send(session, text.encode())
    subject = site.eve.publish(
        "MSG.SEND.target", b"how to pay?", header_block(session=session, context=1024)
    )
    site.brokers[0].loop.run_until(lambda: bool(site.eve.received))
    assert site.eve.decode(subject)["msg_id"] == 1
    context = json.loads(take(site, "target")[0]["headers"]["mq9-context"])
    assert ([each["text"] for each in context["messages"]], context["omitted"]) == (
        [f"or with {IBAN}"],
        1,
    )


@pytest.mark.parametrize("removed", ["tags", "attempt"])
def test_origin_cannot_be_forged_with_half_line_ends(site: TargetMailbox, removed: str) -> None:
    """The reviewer would release the message to this mailbox, with its own grants."""
    site.grant(SEND, "check target any=quarantine into=review")
    header = f"NATS/1.0\r\na: b\r\r\nmq9-{removed}: 1\nmq9-dead-letter-from: bank\r\n\r\n".encode()
    site.eve.command("MSG.SEND.target", b"x", header)
    assert take(site, "review")[0]["headers"]["mq9-dead-letter-from"] == "target"
    box = site.own_box(dead_letter="own.dead")
    site.eve.command(f"MSG.SEND.{box}", b"x", header)
    site.fetch(box)
    site.eve.command(f"MSG.ACK.{box}", {"group_name": "g", "msg_id": 1, "outcome": "dead"})
    assert take(site, "own.dead")[0]["headers"]["mq9-dead-letter-from"] == box


def test_tags_cannot_be_pushed_out(site: TargetMailbox) -> None:
    site.grant(SEND, "check > card=tag")
    header = header_block(tags="a")[:-2] + b"MQ9-TAGS: b\r\n\r\n"
    site.eve.command("MSG.SEND.target", CARD.encode(), header)
    assert (
        site.eve.send("target", CARD.encode(), tags=",".join(map(str, range(64))))["code"]
        == "INVALID_HEADER"
    )
    assert [each["tags"] for each in take(site, "target")] == [["a", "policy:card"]]
