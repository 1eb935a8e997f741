"""Sealed tasks, also with a broker that alters them, and what a broker stores of them: docs/design/encryption.md."""

import asyncio
import base64
import hashlib
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.access import operator_key
from mq9.client.data.sealing import Sealer, TaskSeal
from mq9.protocol.address import public_address
from sdk.conformance.broker import scripted_broker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import (
    FORGER,
    PLANNER,
    TRANSLATOR,
    VECTORS,
    dead_letters,
    driver_with_log,
    new_mailboxes,
    reply,
)
from sdk.conformance.sealed_vectors import ID
from sdk.conformance.stepping import events
from tests.conftest import MakeServer
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

OTHER_ID = "f" * 32
KEY_ID = VECTORS["key_ids"]["new"]


@pytest.fixture
async def planner(sdk: Driver, shared_server: ServerProcess) -> Any:
    return await sdk.connect(shared_server.url, **PLANNER)


@pytest.fixture
async def translator(sdk: Driver, shared_server: ServerProcess) -> Any:
    return await sdk.connect(shared_server.url, **TRANSLATOR)


async def test_task(planner: Any, translator: Any) -> None:
    """X7: progress, snapshots, questions, answers, `sends` and the result work as in a plain task."""
    box, out = await new_mailboxes(translator)
    task = await planner.submit(box, {"city": "Paris"}, seal_for="translator", msg_id=f"id-{box}")
    first_id = hashlib.sha256(f"id-{box}".encode()).hexdigest()[:32]
    worker = await translator.work(box, sealed_only=True)
    run = await worker.event("run")
    assert task.id == f"{run.task}.{KEY_ID}.{first_id}"
    await run.progress(1)
    await run.save({"step": 1})
    await run.fail("no answer")
    run = await worker.event("run")
    assert run.snapshot == {"step": 1}
    await run.ask("Which day?")
    with pytest.raises(DriverError, match="NO_KEY"):  # it would be plain
        await (await planner.task(run.task)).answer("Monday")
    assert await task.answer(7)
    for ends_well in (False, True):
        run = await worker.event("run")
        assert (run.value, run.message.sender, run.message.sealed_id) == (
            {"city": "Paris"},
            "planner",
            first_id,
        )
        await (run.send(out, "booked", seal_for="planner") if ends_well else run.save({"step": 2}))
        assert await run.ask("Which day?") == 7
        await (run.finish(None) if ends_well else run.fail("no answer"))
    assert run.snapshot == {"step": 2}
    again = await planner.submit(box, {"city": "Paris"}, seal_for="translator", msg_id=f"id-{box}")
    assert (again.id, await (await planner.task(again.id)).result()) == (task.id, None)
    assert [event for event in await events(task) if event[1] is not None] == [
        ("working", 1),
        ("input-required", "Which day?"),
    ]
    assert [(each.sender, each.payload) for each in await planner.query(out)] == [
        ("translator", b"booked")
    ]


async def test_send_of_a_task_to_a_capability(planner: Any, translator: Any) -> None:
    """X3: the words of a capability are not sealed as an address."""
    box, _ = await new_mailboxes(translator)
    await planner.send(box, "go")
    run = await (await translator.work(box)).event("run")
    with pytest.raises(DriverError, match=r"(?i)seal.*capability.*INVALID_REQUEST"):
        await run.send(mq9.Capability("books"), "x", seal_for="planner")
    await run.finish(None)


async def test_failures(planner: Any, translator: Any) -> None:
    """X7: the caller gets the reason of a TaskFailed. The broker gets no text of an exception."""
    box, _ = await new_mailboxes(translator)
    task = await planner.submit(box, "go", seal_for="translator")
    worker = await translator.work(box)
    for options in ({}, {"delay_s": 0}, {"abrupt": True}, {"state": "rejected"}):
        await (await worker.event("run")).fail("confidential", **options)
    with pytest.raises(DriverError, match="TaskFailed: confidential"):
        await task.result()
    assert ((await task.status()).state, (await task.status()).reason) == (
        "rejected",
        "confidential",
    )
    loop = await (await translator.task(task.id.rsplit(".", 2)[0])).events()
    while event := await loop.next():
        assert "confidential" not in event.reason


async def test_other_language(planner: Any, translator: Any, shared_server: ServerProcess) -> None:
    """X7: this SDK and Python continue each other's sealed tasks, as workers and as callers."""
    box, _ = await new_mailboxes(translator)
    task = await planner.submit(box, "Paris", seal_for="translator")
    worker = await translator.work(box)
    await (await worker.event("run")).ask("Which day?")
    await worker.stop()

    async def book(city: str, running: mq9.RunningTask) -> None:
        await running.save([city, await running.ask("Which day?")])
        await running.ask("How many?")

    async with asyncio.timeout(30), mq9.connect(shared_server.url, **PLANNER) as caller:
        async with mq9.connect(shared_server.url, **TRANSLATOR) as python, python.work(box, book):
            assert await task.answer("Monday")
            loop = await task.events()
            while (await loop.next()).value != "How many?":
                pass
            await loop.leave()
        same = caller.task(task.id)
        assert await same.answer(2, question=(await same.tree())[0].question)
        run = await (await translator.work(box)).event("run")
        assert (run.value, run.snapshot, await run.ask("How many?")) == (
            "Paris",
            ["Paris", "Monday"],
            2,
        )
        await run.finish({"seats": 2})
        assert await caller.task(task.id).result() == await task.result() == {"seats": 2}


def task_reply(state: str, *events: dict[str, Any], **fields: Any) -> dict[str, Any]:
    """The reply to a TASK.GET."""
    numbered = [{"generation": 1, "time_ms": 1, "state": state, **event} for event in events]
    head = {
        "task": "t1",
        "state": state,
        "generation": 1,
        "attempt": 1,
        "created_ms": 1,
        "updated_ms": 1,
    }
    return {"error": "", **head, "events": numbered, **fields}


async def test_broker_alters_what_the_caller_gets(sdk: Driver, nats_server: NatsServer) -> None:
    """X8: a result or an event must be sealed by the agent of the task, as this kind of value, and for this task."""
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url, **PLANNER)
        task = await client.task(f"box/t1.{KEY_ID}.{ID}")
        for kind, other_kind in (("result", "event"), ("event", "result")):
            right = {"by": "old", "for_": "planner", "kind": kind, "re": ID}
            wrong = (
                {"re": OTHER_ID},
                {"re": ""},
                {"by": "third"},
                {"kind": other_kind},
                {"to": "other"},
                {"for_": "third"},
            )
            values = [FORGER.value("done", **{**right, **change}) for change in ({}, *wrong)]
            outcomes = []
            for value in (*values, "plain", {"$sealed": "1 x !"}, {"$sealed": 1}):
                broker.replies.append(task_reply("completed", {"event": value}, result=value))
                try:
                    outcomes.append(
                        await task.result() if kind == "result" else (await events(task))[0][1]
                    )
                except DriverError as failure:
                    outcomes.append(failure.code)
            assert outcomes == ["done", *["NOT_SEALED"] * 9], kind
        broker.replies.append(task_reply("completed"))
        with pytest.raises(DriverError, match="NOT_SEALED"):
            await task.result()
        broker.replies.append(
            task_reply(
                "completed", {"message": {"payload": "invented", "payload_encoding": "text"}}
            )
        )
        assert await events(task) == [("completed", None)]
        assert {request["subject"] for request in broker.requests} == {"$mq9.AI.TASK.GET.box.t1"}


async def test_answer_names_the_question_that_was_shown(
    sdk: Driver, nats_server: NatsServer
) -> None:
    """X8: a broker cannot show one question, and get the answer for another one."""
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url, **PLANNER)
        task = await client.task(f"box/t1.{KEY_ID}.{ID}")
        shown, other = [
            task_reply(
                "input-required",
                {
                    "event": FORGER.value(
                        "Sure?", "old", "planner", kind="event", re=ID, id=letter * 32
                    )
                },
            )
            for letter in "ab"
        ]
        broker.replies.append(shown)
        loop = await task.events(follow=False)
        assert (await loop.next()).value == "Sure?"
        assert await loop.next() is None
        broker.answer = lambda request: (
            other if "TASK.GET" in request["subject"] else {"error": "", "msg_id": 2}
        )
        assert await task.answer(True)
        sent = broker.requests[-1]
    value = {
        "$sealed": f"{sent['headers']['mq9-sealed']} {base64.b64encode(sent['body'].encode('latin-1')).decode()}"
    }
    assert (
        Sealer(**TRANSLATOR).open_value(value, "answer", TaskSeal("box", "a" * 32, "planner"))[0]
        is True
    )


async def test_task_in_another_cluster(sdk: Driver, nats_server: NatsServer) -> None:
    """X10: the id and all requests have the name of the cluster, and the envelopes do not."""
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url, **PLANNER)
        broker.replies.append({"error": "", "msg_id": 1, "task": "t1", "generation": 1})
        task = await client.submit("box@eu", "go", seal_for="translator", msg_id="first")
        first_id = hashlib.sha256(b"first").hexdigest()[:32]
        assert task.id == f"box@eu/t1.{KEY_ID}.{first_id}"
        question, result = (
            FORGER.value(kind, "old", "planner", kind=kind, re=first_id)
            for kind in ("event", "result")
        )
        broker.replies.extend(
            [task_reply("input-required", {"event": question})] * 2 + [{"error": "", "msg_id": 2}]
        )
        assert await task.answer("yes")
        broker.replies.append(task_reply("completed", result=result))
        assert await (await client.task(task.id)).result() == "result"
        assert {each["subject"] for each in broker.requests} == {
            "$mq9.AI.MSG.SEND.box@eu",
            "$mq9.AI.TASK.GET.box@eu.t1",
        }
        sent = [each for each in broker.requests if "mq9-sealed" in each["headers"]]
        stored = [
            {**each, "payload": base64.b64encode(each["body"].encode("latin-1")).decode()}
            for each in sent
        ]
        broker.replies.append(reply(*stored))
        messages = await (await sdk.connect(nats_server.url, **TRANSLATOR)).fetch(
            "box", group_name="g"
        )
    assert [(each.sender, each.payload) for each in messages] == [
        ("planner", b"go"),
        ("planner", b"yes"),
    ]


def _record(*questions: list[str]) -> dict[str, Any]:
    message = {"msg_id": 1, "payload": base64.b64encode(b"first").decode(), "headers": {}}
    return {"$mq9": {"message": message, "questions": list(questions), "snapshot": None}}


async def test_broker_alters_what_the_worker_gets(
    translator: Any, shared_server: ServerProcess
) -> None:
    """X8: a message and a snapshot that do not belong together end the task, and the function does not run."""
    box, dead = await new_mailboxes(translator)
    to, asked = public_address(box), _record(["Sure?"])

    def snapshot(value: Any, by: str = "old", **change: str) -> dict[str, str]:
        return FORGER.value(
            value,
            by,
            "new",
            **{"kind": "snapshot", "to": to, "re": ID, "caller": "planner", **change},
        )

    first, answer = (
        FORGER.message(b"first", to=to),
        FORGER.message(b"yes", to=to, kind="answer", re="a" * 32),
    )
    cases = [
        (first, "plain"),
        (first, snapshot(1, re=OTHER_ID)),
        (first, snapshot(1, caller="Third Agent")),  # another caller has chosen the same id
        (first, snapshot(1, by="planner")),
        (first, snapshot(1, kind="result")),
        (first, snapshot(asked)),  # the first message as an answer
        ({"headers": {}, "payload": "eWVz"}, snapshot(asked, id="a" * 32)),
        (answer, None),
        (answer, asked),
        (answer, snapshot(asked, id="b" * 32)),  # the answer to an earlier question
        (
            FORGER.message(b"yes", "third", to=to, kind="answer", re="a" * 32),
            snapshot(asked, id="a" * 32),
        ),
        (answer, snapshot(asked, id="a" * 32)),  # only this one is right
    ]
    async with mq9.connect(shared_server.url) as operator:
        for message, _ in cases:
            await operator.submit(
                box, base64.b64decode(message["payload"]), headers=message["headers"]
            )
        messages = await operator.fetch(box, group_name="default", fence=True)
        for each, (_, stored) in zip(messages, cases, strict=True):
            await operator.command(
                "TASK.UPDATE",
                box,
                each.task.partition("/")[2],
                fields={"fence": each.fence, "snapshot": stored},
            )
        await operator.ack(
            box,
            "default",
            [each.msg_id for each in messages],
            outcome="release",
            fence=messages[0].fence,
        )
        run = await (await translator.work(box)).event("run")
        assert (run.task, run.value, await run.ask("Sure?")) == (messages[-1].task, "first", "yes")
        await run.finish(None)
        for letter in await dead_letters(translator, dead, len(cases) - 1):
            assert letter.headers["mq9-dead-letter-error"].startswith("NOT_SEALED")
        assert {(await operator.task(each.task).status()).state for each in messages[:-1]} == {
            "failed"
        }


async def _use_everything(sdk: Driver, url: str, word: str, options: dict[str, str]) -> None:
    """Messages, tasks and failures. Each text is `word` and a number."""
    planner, translator = [await sdk.connect(url, **keys) for keys in (PLANNER, TRANSLATOR)]
    box, dead = await new_mailboxes(translator, max_deliver=2)
    session = (await planner.mailbox_create(ttl_s=600)).address
    worker = await translator.work(box)
    task = await planner.submit(box, f"{word}0", session=session, **options)
    run = await worker.event("run")
    await run.progress(f"{word}1")
    await run.save(f"{word}2")
    await run.ask(f"{word}3")
    assert await task.answer(f"{word}4")
    run = await worker.event("run")
    await run.send(session, f"{word}5", **options)
    await run.finish(f"{word}6")
    assert await task.result() == f"{word}6"
    task = await planner.submit(box, "go", **options)
    await (await worker.event("run")).fail(f"{word}7", delay_s=0)
    await (await worker.event("run")).fail(f"{word}8", state="failed")
    for number, failures in ((9, [{}, {"abrupt": True}]), (10, [{"state": "failed"}])):
        await planner.send(box, f"{word}{number}", **options)
        for failure in failures:
            await (await worker.event("run")).fail(f"{word}{number + 2}", **failure)
    await dead_letters(translator, dead, 2)
    await asyncio.gather(planner.close(), translator.close())


def _forms(text: str) -> list[bytes]:
    """The text, and its base64 at each of the three positions."""
    return [
        text.encode(),
        *(base64.b64encode(b"." * shift + text.encode())[4:-4] for shift in range(3)),
    ]


async def _audit_events(server: ServerProcess) -> list[dict[str, Any]]:
    events: list[dict[str, Any]] = []
    async with mq9.connect(
        server.url, token=operator_key.read_or_create(server.data_dir)
    ) as operator:
        for partition in range(
            (await operator.command("AUDIT.READ", "0", fields={}))["partitions"]
        ):
            position = {"since_ms": 0}
            while (page := await operator.command("AUDIT.READ", str(partition), fields=position))[
                "events"
            ]:
                events, position = events + page["events"], {"offset": page["next"]}
    return events


async def test_no_plain_text_is_stored(
    sdk: Driver, start_server: MakeServer, tmp_path: Path
) -> None:
    """X9: not in the data directory, the log and the audit log of a broker, and not in the log of the clients.

    The same search finds the texts of a plain conversation.
    """
    server, log = start_server(audit_retention_s=600, log_level="debug"), tmp_path / "clients.log"
    with closing(driver_with_log(sdk.language, log)) as driver:
        await _use_everything(
            driver, server.url, "sealed-conversation-", {"seal_for": "translator"}
        )
        await _use_everything(driver, server.url, "plain-conversation-", {})
    audit = await _audit_events(server)
    server.stop()
    assert "plain-conversation-11" in log.read_text()
    assert "sealed-conversation-" not in log.read_text()
    assert {"MSG.SEND", "TASK.UPDATE"} <= {event["command"] for event in audit}
    files = [path.read_bytes() for path in server.data_dir.rglob("*") if path.is_file()]
    stored = b"".join([*files, server.log.encode(), json.dumps(audit).encode()])
    assert [
        number for number in range(13) if f"plain-conversation-{number}".encode() not in stored
    ] == []
    assert not [form for form in _forms("sealed-conversation-") if form in stored]


@pytest.mark.timeout(240, func_only=True)  # the driver for Rust is not optimized
@pytest.mark.parametrize("kind", ["plain", "sealed", "sealed file"])
async def test_long_input_and_answers(
    planner: Any, translator: Any, kind: str, tmp_path: Path
) -> None:
    """S9: the largest input survives several questions with long answers, a `save` and a failed attempt."""
    box, _ = await new_mailboxes(translator, retention="until_acked")
    text, answers = 'thé "' * 174_000, {"First?": "1" * 300_000, "Second?": b"\xff" * 100_000}
    (tmp_path / "input").write_text(text, encoding="utf-8")
    payload = tmp_path / "input" if kind == "sealed file" else text
    task = await planner.submit(
        box, payload, **({} if kind == "plain" else {"seal_for": "translator"})
    )
    worker = await translator.work(box)
    for number in range(4):
        run = await worker.event("run")
        assert (run.value == text, run.snapshot) == (True, "saved" if number == 3 else None)
        if number == 2:
            await run.save("saved")
        assert all(
            [await run.ask(question) == answers[question] for question in [*answers][:number]]
        )
        if number < 2:
            await run.ask([*answers][number])
            asked = (await task.tree())[0].question
            assert await task.answer([*answers.values()][number], question=asked.id)
        elif number == 2:
            await run.fail("no model")
        else:
            await run.finish("done")
    assert await task.result() == "done"
