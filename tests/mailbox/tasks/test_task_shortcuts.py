"""Most tasks take shortcuts through the broker. The results are those of the ordinary way."""

from itertools import product
from typing import Any

import pytest

from broker_node.mailbox.state.fetch_request import FetchParams
from mq9.protocol.headers import delivery_header, parse_send_headers, with_task
from mq9.testing.broker import InProcessClient, header_block
from tests.mailbox.reading.workers import Worker
from tests.mailbox.tasks.commands import fetch, get, send, states, update
from tests.mailbox.unreliable import OneBroker


@pytest.fixture
def broker() -> OneBroker:
    broker = OneBroker()
    broker.client().command(
        "MAILBOX.CREATE", {"name": "box", "max_deliver": 3, "dead_letter": "letters"}
    )
    return broker


def test_usual_headers_are_read_like_all_others() -> None:
    other = b"Other: 1\r\n"
    starts = (b"", b"mq9-task: new\r\n", b"mq9-task: t1\r\n", b"mq9-task: t1\r\nmq9-attempt: 2\r\n")
    for start, kind, end in product(
        starts, (b"", b"mq9-type: json\r\n"), (b"", b"mq9-task: new\r\n")
    ):
        usual = b"NATS/1.0\r\n%b%bmq9-msg-id: a:1\r\n%b\r\n" % (start, kind, end)
        unusual = usual[:-2] + other + b"\r\n"
        assert parse_send_headers(usual) == parse_send_headers(unusual)
        assert with_task(usual, b"t2") == with_task(unusual, b"t2").replace(other, b"")
        assert with_task(usual, b"t2", 3) == with_task(unusual, b"t2", 3).replace(other, b"")
        if not (start and end):  # the broker stores one such line
            assert delivery_header(usual, 1, 2, 3) == delivery_header(unusual, 1, 2, 3).replace(
                other, b""
            )


def _life(broker: OneBroker, **headers: Any) -> str:
    """All that clients see of a task, without its random parts."""
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "box"})
    opened = send(client, msg_id="1", priority="urgent", tags="a", **headers)
    broker.advance(200)
    seen: list[Any] = [
        opened,
        send(client, msg_id="1", priority="urgent", **headers),
        get(client, opened["task"], limit=0),
    ]
    (message,) = fetch(client)
    seen += [
        message["priority"],
        message["tags"],
        update(client, message, state="completed", result=[1]),
    ]
    seen += [get(client, opened["task"], limit=0), client.command("TASK.LIST.box")]
    assert seen[-2] == get(client, opened["task"], after=3)  # this reply waits in the queue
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


def _publish(client: InProcessClient, payload: bytes, **headers: str) -> bytes:
    """Send a task, without running the event loop."""
    return client.publish("MSG.SEND.box", payload, header_block(task="new", **headers))


def test_a_window_gets_new_tasks_from_their_commit(broker: OneBroker) -> None:
    caller, worker = broker.client(), Worker(broker, 2)
    commits = broker.broker.commit.stats.commits
    replies = [_publish(caller, payload) for payload in (b"a", b"b", b"c")]
    broker.loop.run()
    assert worker.take() == [(1, 1, b"a"), (2, 1, b"b")]
    assert broker.broker.commit.stats.commits == commits + 1
    tasks = [caller.decode(reply)["task"] for reply in replies]
    assert worker.request(2, b"result") == {"error": ""}
    assert worker.take() == [(3, 1, b"c")]
    broker.restart()
    client = broker.client()
    assert [_state(client, task) for task in tasks] == [
        ("working", 2),
        ("completed", 3),
        ("working", 2),
    ]
    assert worker.request(1, b"result", client=client) == {"error": ""}
    assert states(client, tasks[0]) == ["submitted", "working", "completed"]


def test_new_tasks_keep_their_order_among_other_messages(broker: OneBroker) -> None:
    caller, worker = broker.client(), Worker(broker, 10)
    _publish(caller, b"a")
    caller.publish("MSG.SEND.box", b"b")
    _publish(caller, b"c")
    broker.loop.run()
    _publish(caller, b"d")
    _publish(caller, b"e", priority="critical")
    broker.loop.run()
    assert worker.ids() == [1, 2, 3, 5, 4]


def test_a_window_gets_no_task_whose_commit_fails(broker: OneBroker) -> None:
    caller, worker = broker.client(), Worker(broker)
    with broker.full_disk():
        assert send(caller, b"lost")["code"] == "STORAGE_FULL"
    assert worker.take() == []
    send(caller, b"a")
    assert worker.take() == [(2, 1, b"a")]


@pytest.mark.parametrize("outcome", ["release", "dead"])
def test_a_lease_can_end_before_the_task_is_durable(broker: OneBroker, outcome: str) -> None:
    caller, worker = broker.client(), Worker(broker)
    fetcher = broker.broker.partition.fetcher
    mailbox = fetcher.mailboxes.find(b"box", None)

    def before_commit() -> None:
        assert (mailbox.visible_id, mailbox.groups["g"].unacked_count) == (0, 1)
        caller.publish("MSG.ACK.box", {"group_name": "g", "msg_id": 1, "outcome": outcome})
        assert not mailbox.groups["g"].leases
        assert fetcher.take(mailbox, mailbox.groups["g"], FetchParams(caller.id, "g"))[0] == []

    fetcher.wake(mailbox)
    broker.loop.call_soon(before_commit)
    reply = _publish(caller, b"a")
    broker.advance(5)
    assert worker.ids() == [1, 1]
    assert worker.request(1, b"result") == {"error": ""}
    assert get(caller, caller.decode(reply)["task"])["result"] == "result"
