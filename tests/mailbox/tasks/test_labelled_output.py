"""Labels of live output in the broker, compared with a plain list of the parts."""

import random
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from mq9.common.config import limits
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.access.ways import TargetMailbox
from tests.mailbox.tasks.commands import update
from tests.mailbox.tasks.live_output import LARGE, begin, broker  # noqa: F401  # a fixture
from tests.policy.samples import CARD

# ruff: noqa: F811  # the fixture

Sent = tuple[str, str, Any]  # type, source, value


def emit(
    worker: InProcessClient, message: dict[str, Any], number: int, sent: list[Sent]
) -> dict[str, Any]:
    parts = [value if kind == "text" else "" for kind, _, value in sent]
    labels = [
        {"source": source} | ({} if kind == "text" else {"type": kind, "value": value})
        for kind, source, value in sent
    ]
    body = {"fence": message["fence"], "number": number, "parts": parts, "labels": labels}
    return worker.command(f"TASK.EMIT.box.{message['task']}", body)


def read(
    reader: InProcessClient, message: dict[str, Any], *, typed: bool, after: str = ""
) -> list[dict[str, Any]]:
    items, reply = [], {"next": after, "ended": False}
    while not reply["ended"]:
        reply = reader.command(
            f"TASK.STREAM.box.{message['task']}",
            {"after": reply["next"], "typed": typed, "cursors": True},
        )
        items += reply["parts"]
    return items


def singly(items: list[dict[str, Any]]) -> list[Sent]:
    """Each text of the worker is one character."""
    return [
        (item.get("type", "text"), item.get("source", ""), value)
        for item in items
        for value in (item["value"] if item["kind"] == "summary" else [item["value"]])
    ]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
def test_readers_get_each_part_of_their_types_once(broker: InProcessBroker, seed: int) -> None:
    chance, client = random.Random(seed), broker.client()
    message, sent, lost = begin(client), [], 0
    for _ in range(8):
        kinds = chance.choices(
            ("text", "reasoning", "custom"), (4, 2, 1), k=chance.randint(500, 1000)
        )
        batch = [(kind, chance.choice(("", "a", "a")), chance.choice('xé"茶')) for kind in kinds]
        lost += chance.choice((0, 3))
        assert emit(client, message, len(sent) + lost + 1, batch) == {"error": ""}
        sent += batch
    update(client, message, state="completed", result=1)
    for pause_s in (0, limits.OUTPUT_KEEP_S + 1):
        broker.advance(pause_s)
        for typed in (False, True):
            items = read(client, message, typed=typed)
            assert singly(items) == [each for each in sent if typed or each[0] == "text"]
            assert sum(item["omitted"] for item in items) == lost
            middle = chance.randrange(len(items))
            assert (
                read(client, message, typed=typed, after=items[middle]["cursor"])
                == items[middle + 1 :]
            )


def test_other_types_neither_wake_nor_displace_text(broker: InProcessBroker) -> None:
    client = broker.client()
    message = begin(client)
    emit(client, message, 1, [("text", "a", "x")])
    waiting = client.publish(
        f"TASK.STREAM.box.{message['task']}", {"after": "1.1", "max_wait_ms": 10_000}
    )
    for number in range(2, 32):
        emit(client, message, number, [("tool_result", "a", LARGE)])
    assert client.decode(waiting) == {}
    update(client, message, state="completed", result=1)
    broker.advance(limits.OUTPUT_KEEP_S + 1)
    assert [(item["value"], item["omitted"]) for item in read(client, message, typed=False)] == [
        ("x", 0)
    ]
    assert [item["omitted"] for item in read(client, message, typed=True)] == [0, 26, 0, 0, 0]


@pytest.mark.parametrize(
    "labels",
    [[], [7], [{"type": "sound"}], [{"type": "reasoning", "value": 1}], [{"id": "x" * 257}]],
)
def test_wrong_label_is_rejected(broker: InProcessBroker, labels: list[Any]) -> None:
    client = broker.client()
    message = begin(client)
    body = {"fence": message["fence"], "number": 1, "parts": [""], "labels": labels}
    assert client.command(f"TASK.EMIT.box.{message['task']}", body)["code"] == "INVALID_REQUEST"


@pytest.mark.parametrize("kind", ["text", "reasoning"])
def test_policy_joins_the_tokens_of_each_label(tmp_path: Path, kind: str) -> None:
    with closing(InProcessBroker(access_file=str(tmp_path / "access"), embedding="none")) as broker:
        site = TargetMailbox(broker)
        site.boss.command("MAILBOX.CREATE", {"name": "box"})
        site.grant("eve may send, receive box", "check box card=reject")
        message = begin(site.eve)
        assert not emit(site.eve, message, 1, [(kind, "a", CARD[:6]), (kind, "b", " and ")])[
            "error"
        ]
        for part in (
            (kind, "a", CARD[6:]),
            ("tool_result", "a", {"output": CARD}),
            ("text", CARD, "x"),
        ):
            assert emit(site.eve, message, 3, [part])["code"] == "POLICY_VIOLATION"
