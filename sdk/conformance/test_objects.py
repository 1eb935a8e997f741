"""Files and large results, which travel by reference: docs/build/web.md."""

import base64
import hashlib
import json
import random
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.client.data.reference import encrypt_part
from sdk.conformance.broker import NO_MESSAGES, ScriptedBroker, scripted_broker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.sealed import FORGER, PLANNER, TRANSLATOR, VECTORS, reply
from sdk.conformance.sealed_vectors import ID
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

CONTENT = b"\xff" + random.Random(1).randbytes(600_000)  # two parts
PARTS = [b"a", b"bc", b"d", b"ef", b"g", b"hi"]  # more than a client requests at a time
KEY = bytes(range(32))


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "input"
    path.write_bytes(CONTENT)
    return path


def reference(**changes: Any) -> dict[str, Any]:
    """The reference to PARTS."""
    fields = {
        "id": ID,
        "mailbox": "box",
        "size": 9,
        "parts": 6,
        "sha256": hashlib.sha256(b"abcdefghi").hexdigest(),
    }
    return {"$object": {**fields, **changes}}


def stored(**changes: Any) -> dict[str, Any]:
    """A plain message with this reference."""
    return {
        "headers": {"mq9-object": f"{ID} 6"},
        "payload": base64.b64encode(json.dumps(reference(**changes)).encode()).decode(),
    }


def serving(other_reply: dict[str, Any], key: bytes = b"") -> Any:
    """The answers of a broker that has PARTS."""

    def answer(request: dict[str, Any]) -> dict[str, Any]:
        if request["subject"] != "$mq9.AI.OBJECT.GET.box":
            return other_reply
        number = request["body"]["part"]
        return {
            "error": "",
            "data": base64.b64encode(encrypt_part(key, number, PARTS[number])).decode(),
        }

    return answer


async def received(client: Any, broker: ScriptedBroker, *messages: dict[str, Any]) -> list[Any]:
    """The messages as objects of the driver, which those in a list are not. Each one has its own group."""
    replies = {f"g{index}": reply(message) for index, message in enumerate(messages)}
    broker.answer = lambda request: replies.pop(request["body"].get("group_name"), NO_MESSAGES)
    return [await client.receive("box", group_name=name) for name in list(replies)]


async def test_file_as_message(client: Any, box: str, file: Path, tmp_path: Path) -> None:
    """B1, B2: a large file is a reference, a small one an ordinary message; both are read in the same way."""
    small, copy = tmp_path / "small", tmp_path / "copy"
    small.write_text(json.dumps(reference()))  # without the header, it is only a value
    await client.send(box, file, headers={"name": "input"})
    await client.send(box, small)
    loop = await client.watch(box)
    large, plain = await loop.next(), await loop.next()
    await loop.leave()
    fields = json.loads(large.payload)["$object"]
    assert large.headers == {"name": "input", "mq9-object": f"{fields['id']} {fields['parts']}"}
    assert (fields["mailbox"], fields["sha256"]) == (
        box.partition("~")[0],
        hashlib.sha256(CONTENT).hexdigest(),
    )
    assert await plain.value() == reference()
    with pytest.raises(DriverError, match="PAYLOAD_TOO_LARGE"):
        await large.value()
    for message, content in ((large, CONTENT), (plain, small.read_bytes())):
        await message.save(copy.as_posix())
        assert (
            await message.size(),
            await message.read() == content,
            copy.read_bytes() == content,
        ) == (len(content), True, True)
    with pytest.raises(DriverError):
        await client.send(box, tmp_path / "missing")


async def test_results(client: Any, box: str, file: Path, tmp_path: Path) -> None:
    """B3: a function gets the content of a file. Its file, and a value above the limit, reach the caller."""
    empty, copy, text = tmp_path / "empty", tmp_path / "copy", "é" * 530_000
    empty.touch()
    worker = await client.work(box)
    for payload, result, expected in (
        (file, file, CONTENT),
        ("go", empty, b""),
        ("go", text, text),
        ("go", [text], [text]),
    ):
        task = await client.submit(box, payload)
        run = await worker.event("run")
        assert run.value == (CONTENT if payload is file else "go")
        await run.finish(result)
        is_equal = await task.result() == expected  # a difference would take long to print
        assert (is_equal, (await task.status()).result_object) == (True, True)
        if isinstance(expected, bytes):
            await task.save_result(copy.as_posix())
            assert copy.read_bytes() == expected
    task = await client.submit(box, "go")
    await (await worker.event("run")).finish(reference())
    assert await task.result() == json.loads(await task.read_result()) == reference()


async def test_sealed(sdk: Driver, shared_server: ServerProcess, box: str, file: Path) -> None:
    """B4: the Python client reads a sealed file of this client, and the reverse. The broker has only encrypted parts."""
    translator = await sdk.connect(shared_server.url, **TRANSLATOR)
    async with mq9.connect(shared_server.url, **PLANNER) as planner:
        task = await planner.submit(box, file, seal_for="translator")
        run = await (await translator.work(box, sealed_only=True)).event("run")
        assert run.value == CONTENT
        await run.finish(file)
        assert await task.result() == CONTENT
        other = await planner.mailbox_create(ttl_s=600)
        await translator.send(other, file, seal_for="planner")
        (message,) = await planner.fetch(other)
        assert (message.sender, await message.open().aread()) == ("translator", CONTENT)
        part = await planner.command(
            "OBJECT.GET", other, fields={"id": message.headers["mq9-object"][:32], "part": 0}
        )
        assert CONTENT[:32] not in base64.b64decode(part["data"])


async def test_corrupt_content(sdk: Driver, nats_server: NatsServer, tmp_path: Path) -> None:
    """B5: a wrong size, hash or reference is an error, and leaves no file."""
    wrong = (
        {"size": 8},
        {"size": 10},
        {"parts": 5},
        {"parts": 0},
        {"sha256": "0" * 64},
        {"id": "x"},
    )
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url)
        right, *others = await received(
            client, broker, stored(), *(stored(**change) for change in wrong)
        )
        broker.answer = serving(NO_MESSAGES)
        assert await right.read() == b"abcdefghi"
        for message in others:
            with pytest.raises(DriverError, match="DATA_DAMAGED"):
                await message.save((tmp_path / "copy").as_posix())
        await client.close()
    assert not list(tmp_path.iterdir())  # noqa: ASYNC240  # one small directory


async def test_only_the_seal_makes_a_reference(sdk: Driver, nats_server: NatsServer) -> None:
    """B4: a broker cannot add or remove the mark of a sealed message or result, or alter a part."""
    sealed = reference(key=base64.b64encode(KEY).decode(), type="text")
    body = json.dumps(sealed).encode()
    marked = FORGER.encrypted(FORGER.content(body), mq9_object=f"{ID} 6")
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url, **TRANSLATOR)
        without_header, with_header = await received(
            client, broker, FORGER.message(body, object=True), marked
        )
        broker.answer = serving(NO_MESSAGES, KEY)
        assert (await without_header.read(), await with_header.read()) == (b"abcdefghi", body)
        broker.answer = serving(NO_MESSAGES, bytes(32))
        with pytest.raises(DriverError, match="DATA_DAMAGED"):
            await without_header.read()
        await client.close()
        task = await (await sdk.connect(nats_server.url, **PLANNER)).task(
            f"box/t1.{VECTORS['key_ids']['new']}.{ID}"
        )
        status = {
            "error": "",
            "state": "completed",
            "generation": 2,
            "attempt": 1,
            "created_ms": 1,
            "updated_ms": 2,
        }
        for is_reference, expected in ((True, "abcdefghi"), (False, sealed)):
            result = FORGER.value(
                sealed, "old", "planner", kind="result", re=ID, object=is_reference
            )
            broker.answer = serving(
                {**status, "events": [], "result": result, "result_object": not is_reference}, KEY
            )
            assert await task.result() == expected


async def test_limits(sdk: Driver, nats_server: NatsServer) -> None:
    """B6: the client loads no result above 256 MiB."""
    async with scripted_broker(nats_server) as broker:
        client = await sdk.connect(nats_server.url)
        status = {
            "error": "",
            "state": "completed",
            "generation": 2,
            "attempt": 1,
            "created_ms": 1,
            "updated_ms": 2,
        }
        broker.answer = serving(
            {
                **status,
                "events": [],
                "result": reference(size=2**28 + 1, type="bytes"),
                "result_object": True,
            }
        )
        with pytest.raises(DriverError, match="PAYLOAD_TOO_LARGE"):
            await (await client.task("box/t1")).result()
