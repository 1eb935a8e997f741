"""A value arrives as it was sent: docs/design/clients.md#values."""

import json
from pathlib import Path
from typing import Any

import pytest

from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import NAN, Driver, DriverError, from_json, to_json
from sdk.conformance.scripted_calls import broker
from tests.support.nats_server import NatsServer

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

# A value, the payload as the scripted broker shows it, and the header `mq9-type` if there is one.
VECTORS = json.loads(
    (Path(__file__).parent / "vectors" / "values.json").read_text(), object_hook=from_json
)
VALUES = [vector["value"] for vector in VECTORS]
SENT = {"error": "", "msg_id": 1}
PAYLOADS: list[tuple[bytes, str, Any]] = [
    (b"5", "", "5"),
    (b"5", "json", 5),
    (b"null", "json", None),
    (b'"quoted"', "", '"quoted"'),
    (b'"quoted"', "json", "quoted"),
    (b"no JSON", "json", "no JSON"),
    (b"[1]", "", [1]),
    (b"[1]", "text", "[1]"),
    (b"[1]", "unknown", [1]),
    (b"[1", "", "[1"),
    (b"\xff", "", b"\xff"),
    (b"\xff", "text", b"\xff"),
]


def text(value: Any) -> str:
    """The value with its type: in Python, False equals 0."""
    return json.dumps(value, default=to_json, sort_keys=True)


async def test_type_on_the_wire(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """V1: the header `mq9-type` is there only if the value would change without it."""
    client = await sdk.connect(nats_server.url)
    for vector in VECTORS:
        broker.replies.append(SENT)
        await client.send("box", vector["value"])
        request = broker.requests.pop()
        assert text(request["body"]) == text(vector["body"])
        assert request["headers"].get("mq9-type") == vector.get("type"), vector
    broker.replies.append(SENT)
    await client.send("box", b"[1]")  # JSON that the program has encoded itself
    assert "mq9-type" not in broker.requests.pop()["headers"]


async def test_type_of_a_payload(sdk: Driver) -> None:
    """V1: the header decides, if the payload fits. Without it, only objects and lists are JSON."""
    for payload, kind, expected in PAYLOADS:
        value = await sdk.call("", "value", payload, {"mq9-type": kind} if kind else {})
        assert text(value) == text(expected), (payload, kind)


async def test_messages_and_inputs(client: Any, box: str) -> None:
    """V2: messages and inputs keep their type, also if they are empty, zero or false."""
    for value in VALUES:
        await client.send(box, value)
        assert text(await (await client.receive(box)).value()) == text(value)
    inputs = (await client.mailbox_create(ttl_s=600)).address
    worker = await client.work(inputs)
    for value in VALUES:
        task = await client.submit(inputs, value)
        run = await worker.event("run")
        assert text(run.value) == text(value)
        await run.finish(None)
        loop = await task.events()
        assert text((await loop.next()).value) == text(value)
        await loop.leave()


async def test_results_and_progress(client: Any, box: str) -> None:
    """V3: results, progress and questions keep their type."""
    worker = await client.work(box)
    values: list[Any] = [None, False, 0, "", "5", "[1]", [], {"a": None}]
    for value in values:
        task = await client.submit(box, "go")
        run = await worker.event("run")
        await run.progress(value)
        await run.finish(value)
        assert text(await task.result()) == text(value)
        loop = await task.events()
        events = [await loop.next() for _ in range(3)]
        assert text(events[-1].value) == text(value)
        await loop.leave()


async def test_answers(client: Any, box: str) -> None:
    """V4: answers keep their type, also when the function runs again for the next question."""
    answers = [False, None, 0, "5", "[1]", [1], b"\xff"]
    task = await client.submit(box, "go")
    worker = await client.work(box)
    run: Any = None
    for count in range(len(answers) + 1):
        run = await worker.event("run")
        for index, answer in enumerate(answers[:count]):
            assert text(await run.ask({"question": index})) == text(answer)
        if count < len(answers):
            await run.ask({"question": count})
            assert await task.answer(answers[count])
    await run.finish("done")
    assert await task.result() == "done"


async def test_empty_snapshot(client: Any) -> None:
    """V5: null replaces the snapshot."""
    box = (await client.mailbox_create(ttl_s=600, retry_delay_s=[0])).address
    await client.submit(box, "go")
    worker = await client.work(box)
    run = await worker.event("run")
    await run.save({"step": 1})
    await run.fail("no answer")
    run = await worker.event("run")
    assert run.snapshot == {"step": 1}
    await run.save(None)
    await run.fail("no answer")
    run = await worker.event("run")
    assert run.snapshot is None
    await run.finish(None)


async def test_value_without_json_form(client: Any, box: str) -> None:
    """V6: a value that JSON cannot represent is an error, with its place, and nothing is sent."""
    for value in (NAN, {"scores": [1, NAN]}, {"$number": "-inf"}):
        with pytest.raises(DriverError, match="INVALID_REQUEST"):
            await client.send(box, value)
    with pytest.raises(DriverError, match="scores"):
        await client.send(box, {"scores": [1, NAN]})
    assert (await client.mailbox_info(box)).messages == 0


async def test_bytes_in_an_object(client: Any, box: str) -> None:
    """V7: they arrive in the form that the JSON library of the language gives them."""
    forms = {"python": "Af8=", "go": "Af8=", "java": [1, -1], "js": {"0": 1, "1": 255}}
    if client.driver.language not in forms:
        pytest.skip("the driver of this client has no value for bytes inside JSON")
    await client.send(box, {"data": b"\x01\xff"})
    assert [json.loads(message.payload) for message in await client.query(box)] == [
        {"data": forms[client.driver.language]}
    ]


async def test_short_durations(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """V6: a duration above 0 never becomes 0, which means `never`."""
    client = await sdk.connect(nats_server.url)
    broker.replies.append(SENT)
    await client.send("box", "x", ttl_s=0.0004, delay_s=0.0001)
    headers = broker.requests.pop()["headers"]
    assert (float(headers["mq9-ttl"]), float(headers["mq9-delay"])) == (0.001, 0.001)
