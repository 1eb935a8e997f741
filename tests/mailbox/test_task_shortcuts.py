"""Most tasks take shortcuts through the broker. The results are those of the ordinary way."""

from __future__ import annotations

from itertools import product
from typing import Any

import pytest

from mq9.protocol.headers import delivery_header, parse_send_headers, with_task
from mq9.testing.broker import InProcessClient
from tests.mailbox.test_tasks import fetch, get, send, update
from tests.mailbox.unreliable import OneBroker


@pytest.fixture
def broker() -> OneBroker:
    broker = OneBroker()
    broker.client().command("MAILBOX.CREATE", {"name": "box", "max_deliver": 3, "dead_letter": "letters"})
    return broker


def test_usual_headers_are_read_like_all_others() -> None:
    other = b"Other: 1\r\n"
    starts = (b"", b"mq9-task: new\r\n", b"mq9-task: t1\r\n", b"mq9-task: t1\r\nmq9-attempt: 2\r\n")
    for start, kind, end in product(starts, (b"", b"mq9-type: json\r\n"), (b"", b"mq9-task: new\r\n")):
        usual = b"NATS/1.0\r\n%b%bmq9-msg-id: a:1\r\n%b\r\n" % (start, kind, end)
        unusual = usual[:-2] + other + b"\r\n"
        assert parse_send_headers(usual) == parse_send_headers(unusual)
        assert with_task(usual, b"t2") == with_task(unusual, b"t2").replace(other, b"")
        assert with_task(usual, b"t2", 3) == with_task(unusual, b"t2", 3).replace(other, b"")
        if not (start and end):  # the broker stores one such line
            assert delivery_header(usual, 1, 2, 3) == delivery_header(unusual, 1, 2, 3).replace(other, b"")


def _life(broker: OneBroker, **headers: str) -> str:
    """All that clients see of a task, without its random parts."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    opened = send(client, msg_id="1", priority="urgent", tags="a", **headers)
    broker.advance(200)
    seen: list[Any] = [opened, send(client, msg_id="1", priority="urgent", **headers), get(client, opened["task"], limit=0)]
    (message,) = fetch(client, tags=["a"])
    seen += [message["priority"], message["tags"], update(client, message, state="completed", result=[1])]
    seen += [get(client, opened["task"], limit=0), client.command("TASK.LIST.box")]
    assert seen[-2] == get(client, opened["task"], after=3)  # this reply waits for its turn
    broker.restart()
    assert seen[-2] == get(broker.client(), opened["task"], limit=0)
    return str(seen).replace(opened["task"], "")


def test_a_task_without_options_is_like_one_with_them() -> None:
    assert _life(OneBroker()) == _life(OneBroker(), fair_key="anna")


def _state(client: InProcessClient, task: str) -> tuple[str, int]:
    reply = get(client, task, limit=0)
    return reply["state"], reply["generation"]


def test_memory_has_no_change_that_has_failed(broker: OneBroker) -> None:
    client = broker.client()
    task = send(client)["task"]
    (message,) = fetch(client)
    with broker.full_disk():
        assert update(client, message, state="completed", result=1)["code"] == "STORAGE_FULL"
        assert _state(client, task) == ("working", 2)
    assert update(client, message, state="completed", result=2)["generation"] == 3
    assert client.command(f"TASK.DELETE.box.{task}") == {"error": ""}
    assert get(client, task, limit=0)["code"] == "TASK_NOT_FOUND"
