"""Live output: parts, summaries and cursors, their memory, and what they write."""

import json
import random
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from broker_node.access.rules.principal import Principal
from broker_node.mailbox.shared.output import Output, Part
from broker_node.storage.interface import Table
from mq9.common.config import limits
from mq9.testing.broker import InProcessBroker, InProcessClient
from tests.access.ways import TargetMailbox
from tests.cluster.several_brokers import SeveralBrokers
from tests.fuzz.seeds import seeds
from tests.mailbox.audit_events import RecordingStore, audited, events
from tests.mailbox.tasks.commands import fetch, send, update
from tests.mailbox.tasks.live_output import LARGE, begin, broker
from tests.policy.samples import CARD

__all__ = ["broker"]  # a fixture


def emit(
    worker: InProcessClient, message: dict[str, Any], number: int, *parts: object
) -> dict[str, Any]:
    return worker.command(
        f"TASK.EMIT.box.{message['task']}",
        {"fence": message["fence"], "number": number, "parts": parts},
    )


def stream(
    reader: InProcessClient, message: dict[str, Any], after: str | None = None
) -> dict[str, Any]:
    return reader.command(f"TASK.STREAM.box.{message['task']}", {"after": after})


def shown(reply: dict[str, Any]) -> list[tuple[str, Any, int]]:
    return [(part["kind"], part["value"], part["omitted"]) for part in reply["parts"]]


def memory_of(broker: InProcessBroker) -> Any:
    return broker.broker.partition.mailboxes.outputs.memory


def test_waiting_reader_gets_parts_and_the_end(broker: InProcessBroker) -> None:
    worker, reader = broker.client(), broker.client()
    task = send(worker)["task"]
    waiting = reader.publish(f"TASK.STREAM.box.{task}", {"max_wait_ms": 10_000})
    [message] = fetch(worker)
    update(worker, message, event="progress")
    assert reader.decode(waiting) == {}
    assert emit(worker, message, 1, "Hé\n", {"tool": 1}) == {"error": ""}
    first = reader.decode(waiting)
    assert first["parts"][1] == {
        "kind": "part",
        "value": {"tool": 1},
        "number": 2,
        "attempt": 1,
        "omitted": 0,
    }
    waiting = reader.publish(
        f"TASK.STREAM.box.{task}", {"after": first["next"], "max_wait_ms": 10_000}
    )
    broker.advance(11)
    assert reader.decode(waiting) == {
        "error": "",
        "parts": [],
        "next": first["next"],
        "ended": False,
    }
    waiting = reader.publish(
        f"TASK.STREAM.box.{task}", {"after": first["next"], "max_wait_ms": 10_000}
    )
    update(worker, message, state="completed", result=1)
    assert reader.decode(waiting)["ended"]
    assert emit(worker, message, 3, "late")["code"] == "TASK_ENDED"


def test_late_readers_get_the_summary_also_after_a_restart(broker: InProcessBroker) -> None:
    worker = broker.client()
    message = begin(worker)
    emit(worker, message, 1, "Grü")
    cursor = stream(worker, message)["next"]
    emit(worker, message, 2, "ße ", {"tool": 1}, '"🙂"')
    update(worker, message, state="completed")
    assert [kind for kind, *_ in shown(stream(worker, message))] == ["part"] * 4
    broker.advance(limits.OUTPUT_KEEP_S + 1)
    assert memory_of(broker).used == 0
    broker.restart()
    reader = broker.client()
    assert shown(stream(reader, message)) == [("summary", 'Grüße "🙂"', 1)]
    assert shown(stream(reader, message, cursor)) == [("summary", 'ße "🙂"', 1)]
    reader.command(f"TASK.DELETE.box.{message['task']}")
    assert not broker.broker.partition.durable.store.keys(Table.TASK, b"\0", b"\xff" * 9, 10)


@pytest.mark.parametrize("has_audit_log", [False, True])
def test_parts_cause_no_commit(has_audit_log: bool) -> None:
    store = RecordingStore()
    with closing(
        audited(store) if has_audit_log else InProcessBroker(store=store, embedding="none")
    ) as broker:
        worker, reader = broker.client(), broker.client()
        worker.command("MAILBOX.CREATE", {"name": "box"})
        message = begin(worker)
        emit(worker, message, 1, "first")
        cursor = stream(reader, message)["next"]
        broker.advance(5)
        store.commits.clear()
        for number in range(2, 202):
            emit(worker, message, number, "token ")
            reply = stream(reader, message, cursor)
            assert shown(reply) == [("part", "token ", 0)]
            cursor = reply["next"]
            broker.advance(0.1)
        assert store.commits == []
        if has_audit_log:
            assert [each["command"] for each in events(broker)][-2:] == ["TASK.EMIT", "TASK.STREAM"]
        store.commits.clear()
        update(worker, message, state="completed")
        assert len(store.commits) == 1


@pytest.mark.parametrize(("count", "text"), [(70_000, "a"), (30, LARGE)], ids=["many", "large"])
def test_output_of_a_task_is_bounded(count: int, text: str) -> None:
    output = Output(1)
    output.add(
        [Part(number, json.dumps(text).encode(), text.encode()) for number in range(1, count + 1)]
    )
    in_text = min(limits.OUTPUT_TEXT_PARTS_MAX, limits.OUTPUT_TEXT_BYTES_MAX // len(text))
    summary, *parts = output.read(0)[0]
    assert len(parts) == min(
        limits.OUTPUT_PARTS_MAX, limits.OUTPUT_PARTS_BYTES_MAX // (len(text) + 2)
    )
    assert (summary.value, summary.omitted) == (
        text * max(in_text - len(parts), 0),
        count - max(in_text, len(parts)),
    )
    [stored] = Output.from_row(output.to_row()).read(0)[0]
    assert (stored.value, stored.omitted) == (text * in_text, count - in_text)


def test_full_memory_costs_only_the_largest_user(broker: InProcessBroker, caplog) -> None:
    caplog.set_level("INFO", "mq9.reclaim")
    memory = memory_of(broker)
    memory.limit = 1_000_000
    ann, eve = broker.client(), broker.client()
    ann.account, eve.account = Principal("ann"), Principal("eve")
    modest = begin(ann)
    emit(ann, modest, 1, "hello")
    greedy = [begin(eve) for _ in range(12)]
    for message in greedy:
        assert emit(eve, message, 1, LARGE) == {"error": ""}
        assert memory.of("eve") <= memory.limit * limits.ACCOUNT_SHARE
    emit(ann, modest, 2, LARGE, LARGE)
    assert memory.used <= memory.limit
    assert [value for _, value, _ in shown(stream(ann, modest))] == ["hello", LARGE, LARGE]
    assert shown(stream(eve, greedy[0])) == [("summary", "", 1)]
    assert shown(stream(eve, greedy[-1])) == [("part", LARGE, 0)]
    broker.broker.disk.evictions.flush()
    assert "dropped the live output" in caplog.text
    assert not ann.command("MAILBOX.REMOVE.box")["error"]
    assert memory.used == 0


def test_wrong_requests_change_nothing(broker: InProcessBroker) -> None:
    worker = broker.client()
    message = begin(worker)
    subject = f"TASK.EMIT.box.{message['task']}"
    replies = [
        emit(worker, message, 0, "a"),
        emit(worker, message, 1 << 53, "a"),
        emit(worker, message, 1, *["a"] * 1001),
        emit(worker, {**message, "fence": ""}, 1, "a"),
        worker.command(subject, {"fence": message["fence"], "parts": ["a"]}),
        worker.command(
            subject, b'{"fence":"%b","number":1,"parts":["a",["\xff"]]}' % message["fence"].encode()
        ),
        stream(worker, message, "7"),
    ]
    assert {reply["code"] for reply in replies} == {"INVALID_REQUEST"}
    assert emit(worker, message, 1, "a", LARGE * 2)["code"] == "PAYLOAD_TOO_LARGE"
    assert emit(worker, {**message, "fence": "1"}, 1, "a")["code"] == "DELIVERY_LOST"
    assert emit(worker, {**message, "task": "none"}, 1, "a")["code"] == "TASK_NOT_FOUND"
    assert stream(worker, {"task": "none"})["code"] == "TASK_NOT_FOUND"
    assert shown(stream(worker, message)) == []


def test_reader_follows_a_task_to_the_next_agent(broker: InProcessBroker) -> None:
    client = broker.client()
    client.command("MAILBOX.CREATE", {"name": "spare"})
    send(client, alternatives="spare")
    [message] = fetch(client)
    emit(client, message, 1, "no")
    cursor = stream(client, message)["next"]
    update(client, message, state="rejected")
    broker.advance(2)
    moved = stream(client, message, cursor)
    assert (shown(moved), moved["ended"], moved["moved_to"]) == (
        [("restart", None, 0)],
        True,
        "spare",
    )
    [second] = fetch(client, box="spare")
    client.command(
        f"TASK.EMIT.spare.{second['task']}",
        {"fence": second["fence"], "number": 1, "parts": ["yes"]},
    )
    assert shown(
        client.command(f"TASK.STREAM.spare.{second['task']}", {"after": moved["next"]})
    ) == [("part", "yes", 0)]


def test_policy_finds_a_value_in_several_parts(tmp_path: Path) -> None:
    (tmp_path / "access").write_text("")
    with closing(InProcessBroker(access_file=str(tmp_path / "access"), embedding="none")) as broker:
        site = TargetMailbox(broker)
        site.boss.command("MAILBOX.CREATE", {"name": "box"})
        site.grant("eve may send, receive box", "check box card=reject")
        message = begin(site.eve)
        assert not emit(site.eve, message, 1, "pay with ", CARD[:6])["error"]
        for parts in ([CARD[6:10], CARD[10:]], [{"card": CARD}], ["é " * 20_000] * 10 + [CARD]):
            assert emit(site.eve, message, 3, *parts)["code"] == "POLICY_VIOLATION"
        assert not emit(site.eve, message, 5, " done")["error"]
        assert shown(stream(site.eve, message))[1:] == [("summary", "", 3), ("part", " done", 0)]
        site.grant("eve may send, receive box", "check box unsealed=reject")
        assert emit(site.eve, message, 6, "plain")["code"] == "POLICY_VIOLATION"
        assert not emit(site.eve, message, 6, {"$sealed": "AAAA"})["error"]


@dataclass
class Model:
    """One attempt. `known`: the parts that the present leader has got."""

    attempt: int
    sent: list[Any] = field(default_factory=list)
    known: dict[int, Any] = field(default_factory=dict)


@dataclass
class Reader:
    """Checks that it gets each number once, and everything that the leader knows."""

    cursor: str | None = None
    attempt: int = 0
    number: int = 0

    def read(self, client: InProcessClient, message: dict[str, Any], model: Model) -> bool:
        reply = stream(client, message, self.cursor)
        parts, self.cursor = reply["parts"], reply["next"]
        if self.attempt != model.attempt:
            assert not self.number or parts.pop(0)["kind"] == "restart"
            self.attempt, self.number = model.attempt, 0
        for part in parts:
            covered = [
                model.known.get(number) for number in range(self.number + 1, part["number"] + 1)
            ]
            texts = [value for value in covered if isinstance(value, str)]
            assert covered
            if part["kind"] == "part":
                assert [part["value"]] == covered
            else:
                assert (part["kind"], part["value"], part["omitted"]) == (
                    "summary",
                    "".join(texts),
                    len(covered) - len(texts),
                )
            self.number = part["number"]
        assert self.number >= max(model.known, default=0)
        return bool(reply["ended"])


@pytest.mark.parametrize("seed", seeds(2, long=6))
def test_readers_get_each_part_once_while_leaders_change(seed: int) -> None:
    rng = random.Random(seed)
    with closing(SeveralBrokers()) as brokers:
        clients = [brokers.client() for _ in range(3)]
        clients[0].command("MAILBOX.CREATE", {"name": "box"})
        message, model, readers = begin(clients[0]), Model(1), [Reader() for _ in range(4)]
        for _ in range(80):
            client, step = rng.choice(clients), rng.random()
            if step < 0.5:  # also repeated parts, and gaps
                first = max(len(model.sent) + rng.choice((-2, 0, 0, 0, 1)), 0)
                model.sent += [
                    rng.choice((f"t{rng.random():.2}é", "", {"n": step}))
                    for _ in range(rng.randint(2, 4))
                ]
                assert emit(client, message, first + 1, *model.sent[first:]) == {"error": ""}
                last = max(model.known, default=0)
                model.known |= {
                    number: value
                    for number, value in enumerate(model.sent, 1)
                    if number > max(first, last)
                }
            elif step < 0.88:
                assert not rng.choice(readers).read(client, message, model)
            elif step < 0.95:
                brokers.restart()
                model.known = {}
            else:
                ack = {
                    "group_name": "g",
                    "msg_id": 1,
                    "fence": message["fence"],
                    "outcome": "release",
                }
                assert not client.command("MSG.ACK.box", ack)["error"]
                former, [message], model = message, fetch(client), Model(model.attempt + 1)
                assert emit(client, former, 1, "void")["code"] == "DELIVERY_LOST"
        assert not update(clients[0], message, state="completed")["error"]
        assert readers[0].read(clients[1], message, model)
        brokers.restart()
        assert all(reader.read(clients[2], message, model) for reader in [*readers, Reader()])
