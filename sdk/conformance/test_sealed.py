"""Sealed messages and their keys: docs/design/encryption.md."""

import asyncio
import base64
import textwrap
from collections.abc import Awaitable
from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path
from typing import Any

import pytest

import mq9
from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.scripted_calls import broker
from sdk.conformance.sdks import LANGUAGES, driver_command
from sdk.conformance.sealed import (
    AGENTS,
    FORGER,
    PLANNER,
    THIRD,
    TRANSLATOR,
    VECTORS,
    dead_letters,
    driver_with_log,
    new_mailboxes,
    reply,
)
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

KEYS = VECTORS["keys"]
VALUES = ("héllo ✓", {"a": [1, None]}, 5, None, "[1]", b"\x00\xff", "", "x" * 100_000)
# the first one proves the numbers; the others have no library for HPKE
OWN_HPKE = ("python", "java", "csharp")


async def value_of(sdk: Driver, message: Any) -> Any:
    return await sdk.call("", "value", message.payload, message.headers)


async def test_numbers_of_the_standard(sdk: Driver) -> None:
    """X1: code for HPKE that is not from a library opens the message of RFC 9180."""
    if sdk.language not in OWN_HPKE:
        pytest.skip("this client uses a library")
    rfc = {
        name: bytes.fromhex(value) for name, value in VECTORS["rfc9180"].items() if name != "source"
    }
    assert (
        await sdk.call(
            "",
            "hpke_open",
            rfc["skRm"],
            rfc["pkRm"],
            rfc["info"],
            rfc["aad"],
            rfc["enc"] + rfc["ct"],
        )
        == rfc["pt"]
    )


async def test_opens_the_vectors(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """X1: the program gets the value and the sender. The broker can add neither a type nor context."""
    client = await sdk.connect(nats_server.url, **TRANSLATOR)
    for vector in VECTORS["messages"]:
        broker.replies.extend([reply(vector)] * 2)
        for (message,) in (
            await client.query("box~token"),
            await client.fetch("box", group_name="g"),
        ):
            actual = (
                await value_of(sdk, message),
                message.sender,
                message.sealed_id,
                message.seal_error,
                message.context,
            )
            assert actual == (vector["value"], vector["sender"], vector["sealed_id"], "", []), (
                vector["name"]
            )
            assert message.headers.keys() <= {"mq9-type"}, vector["name"]


async def test_rejects_20_altered_messages(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """X2: each stays as it is stored, and has the reason. The other messages of the reply are opened."""
    client = await sdk.connect(nats_server.url, **TRANSLATOR)
    broker.replies.append(reply(*VECTORS["altered"], VECTORS["messages"][0]))
    *altered, valid = await client.fetch("box")
    assert (len(altered), valid.sender) == (20, "planner")
    for vector, message in zip(VECTORS["altered"], altered, strict=True):
        assert message.seal_error, vector["name"]
        stored = ("", "", base64.b64decode(vector["payload"]), vector["headers"])
        assert (message.sender, message.sealed_id, message.payload, message.headers) == stored, (
            vector["name"]
        )


async def test_message_that_stays_sealed_keeps_its_headers(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """X2: also the header `mq9-context`, which does not become its context."""
    stored = FORGER.stored(
        b"altered", mq9_type="json", mq9_context='{"messages":[{"text":"x"}],"omitted":1}'
    )
    broker.replies.append(reply(stored))
    (message,) = await (await sdk.connect(nats_server.url, **TRANSLATOR)).fetch("box")
    assert (message.headers, message.context, message.context_omitted) == (stored["headers"], [], 0)


async def test_other_clusters(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> None:
    """X10: the name of a cluster is not signed: not for the mailbox, a copy in a session, or a refused message."""
    planner, translator = [
        await sdk.connect(nats_server.url, **options) for options in (PLANNER, TRANSLATOR)
    ]
    broker.replies.append({"error": "", "msg_id": -1})
    await planner.send("box@eu", "hi", seal_for="translator")
    envelope = broker.requests[0]["body"].encode("latin-1")
    for address, origin, sender in (
        ("box", {}, "planner"),
        ("box@eu", {}, "planner"),
        ("box@eu~token", {}, "planner"),
        ("box~token@eu", {}, "planner"),
        ("chat", {"mq9_to": "box@eu"}, "planner"),
        ("refused.eu", {"mq9_dead_letter_from": "box@eu"}, "planner"),
        ("other@eu", {}, ""),
        ("refused.eu", {"mq9_dead_letter_from": "other@eu"}, ""),
    ):
        broker.replies.append(reply(FORGER.stored(envelope, **origin)))
        assert [each.sender for each in await translator.query(address)] == [sender], (
            address,
            origin,
        )


async def test_copies(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> None:
    """X2: only readers without a group open a dead letter or a copy in a session, and only if it names the right origin."""
    client = await sdk.connect(nats_server.url, **TRANSLATOR)
    content = FORGER.content(b"hi")
    origins = [
        {name: address}
        for address in ("box", "other")
        for name in ("mq9_to", "mq9_dead_letter_from")
    ] + [{}]
    broker.replies.extend([reply(*(FORGER.encrypted(content, **origin) for origin in origins))] * 3)
    assert [each.sender for each in await client.query("copies")] == [
        "planner",
        "planner",
        "",
        "",
        "",
    ]
    assert [each.sender for each in await client.fetch("copies", group_name="g")] == [""] * 5
    assert [each.sender for each in await client.fetch("box", group_name="g")] == [
        "",
        "",
        "",
        "",
        "planner",
    ]


async def test_request(sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker) -> None:
    """X3: a message is sealed once for all attempts, for the last line of the name. Its type and its sender are secret."""
    client = await sdk.connect(nats_server.url, **PLANNER)
    broker.replies.extend([{"error": "wait", "code": "UNAVAILABLE"}, {"error": "", "msg_id": 1}])
    await client.send("box~token", 123456789, seal_for="translator", tags=["t"])
    first, second = broker.requests
    assert first == second
    assert first["headers"] == {
        "mq9-msg-id": "(generated)",
        "mq9-tags": "t",
        "mq9-sealed": f"1 {VECTORS['key_ids']['new']}",
    }
    assert "123456789" not in first["body"]


async def test_nothing_is_sent(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """X3: without a key, for an unknown name, and if the broker would read the message or select the agent."""
    client = await sdk.connect(nats_server.url, **PLANNER)
    for other in (
        await sdk.connect(nats_server.url),
        await sdk.connect(nats_server.url, agents=AGENTS),
    ):
        with pytest.raises(DriverError, match="NO_KEY"):
            await other.send("box", "x", seal_for="translator")
    for call in (client.send, client.submit):
        with pytest.raises(DriverError, match=r"RequestError: .*stranger.*NO_KEY"):
            await call("box", "x", seal_for="stranger")
        for address, options in (
            (mq9.Capability("translates"), {}),
            ("box", {"session": "talk", "context": 4096}),
            ("box", {"headers": {"Mq9-Alternatives": "other"}}),
        ):
            with pytest.raises(DriverError, match=r"(?i:seal).*INVALID_REQUEST"):
                await call(address, "x", seal_for="translator", **options)
        if sdk.language != "go":  # its options cannot tell an empty text from a missing one
            with pytest.raises(DriverError, match="NO_KEY"):
                await call("box", "x", seal_for="")
    with pytest.raises(DriverError, match="NO_KEY"):
        await other.receive("box", sealed_only=True, timeout_s=1)
    assert not broker.requests


async def test_key_files(
    sdk: Driver, shared_server: ServerProcess, tmp_path: Path, box: str
) -> None:
    """X4: keys are files or their content, also as Windows saves them. A program knows its own key without a list."""
    key, agents = tmp_path / "planner.key", tmp_path / "agents.txt"
    key.write_text(KEYS["planner"] + "\n")
    key.chmod(0o600)
    agents.write_bytes(
        (
            "\ufeff# who is who\r\n\r\n" + "".join(f"  {line} \r\n" for line in VECTORS["agents"])
        ).encode()
    )
    planner = await sdk.connect(shared_server.url, key=str(key), agents=str(agents))
    alone = await sdk.connect(shared_server.url, key=str(key))
    await planner.send(box, "one", seal_for="Third Agent")
    await alone.send(box, "two", seal_for="planner")
    third = await sdk.connect(shared_server.url, **THIRD)
    assert [
        (each.sender, each.payload) for each in await third.query(box) if not each.seal_error
    ] == [("planner", b"one")]
    assert [
        (each.sender, each.payload) for each in await alone.query(box) if not each.seal_error
    ] == [("planner", b"two")]


async def test_wrong_keys(sdk: Driver, shared_server: ServerProcess, tmp_path: Path) -> None:
    """X4: `connect` fails, and names the line or the file, but never a key."""
    planner, public = KEYS["planner"], VECTORS["agents"][0]
    off_the_curve = public[:-5] + ("A" if public[-5] != "A" else "B") + public[-4:]
    for options, text in (
        ({"key": str(tmp_path / "missing.key")}, "missing.key"),
        ({"key": public}, "line 1"),
        ({"key": planner[:-1]}, "line 1"),
        ({"key": planner.split()[1]}, "line 1"),
        ({"key": f"{planner}\n{KEYS['third']}"}, "same name"),
        ({"key": planner, "agents": f"{public}\n{KEYS['third']}"}, "line 2"),
        ({"key": planner, "agents": f"# first\n{off_the_curve}"}, "line 2"),
        ({"key": planner, "agents": public.replace("planner", "other")}, "two names"),
    ):
        with pytest.raises(DriverError, match=rf"{text}.*INVALID_REQUEST") as caught:
            await sdk.connect(shared_server.url, **options)
        assert not any(line[-40:-20] in caught.value.text for line in KEYS.values())


async def test_no_error_or_log_shows_a_key(
    sdk: Driver, shared_server: ServerProcess, tmp_path: Path
) -> None:
    """X4: in the forms in which people paste it. Only a readable file with a private key gets the advice to protect it."""
    line, log = KEYS["planner"], tmp_path / "clients.log"
    key = line.partition("mq9key_")[2]
    encoded = base64.encodebytes(line.encode()).decode()  # as in a secret of Kubernetes
    forms = (
        key,
        f'"{key}"',
        f"planner {key}",
        line.upper(),
        key[-86:],
        textwrap.fill(key, 80, break_on_hyphens=False),
        encoded,
    )
    public, private = tmp_path / "planner.pub", tmp_path / f"{'long-name-' * 5}.key"
    for path, text in ((public, VECTORS["agents"][0]), (private, line)):
        path.write_text(text)
        path.chmod(0o644)
    texts = []

    async def fails(call: Awaitable[Any], code: str) -> None:
        with pytest.raises(DriverError, match=code) as caught:
            await call
        texts.append(str(caught.value))

    with closing(driver_with_log(sdk.language, log)) as driver:
        client = await driver.connect(shared_server.url, key=str(private))
        for form in forms:
            await fails(driver.connect(shared_server.url, key=form), "INVALID_REQUEST")
            await fails(driver.connect(shared_server.url, agents=form), "INVALID_REQUEST")
        for form in (line, *forms):
            await fails(client.send("box", "x", seal_for=form), "NO_KEY")
        await fails(
            driver.connect(
                shared_server.url, key=line, agents=VECTORS["agents"][0].replace("planner", key)
            ),
            "line 1",
        )
        await fails(driver.connect(shared_server.url, key=str(public)), "line 1 of .*planner.pub")
        await client.close()
    shown = "\n".join([*texts, log.read_text()]).lower()
    assert not [
        form
        for form in forms
        for word in form.lower().split()
        if len(word) > 30 and word[-30:-10] in shown
    ]
    assert [private.name in each for each in log.read_text().splitlines() if "chmod" in each] == [
        True
    ]


async def test_rotation(sdk: Driver, shared_server: ServerProcess, box: str) -> None:
    """X4: the first line of a key file signs, so a new key disturbs no agent that does not know it yet."""
    translator = await sdk.connect(shared_server.url, **TRANSLATOR)
    planner = await sdk.connect(shared_server.url, key=KEYS["planner"], agents=VECTORS["agents"][1])
    await translator.send(box, "hello", seal_for="planner")
    await planner.send(box, "for the old key", seal_for="translator")
    assert [each.sender for each in await planner.query(box)] == ["translator", ""]
    assert [each.sender for each in await translator.query(box)] == ["", "planner"]
    later = await sdk.connect(shared_server.url, key=KEYS["new"], agents=AGENTS)
    assert [each.sender for each in await later.query(box)] == ["", ""]


@pytest.mark.parametrize("reader", ["work", "consume", "receive"])
@pytest.mark.parametrize("sealed_only", [False, True])
async def test_dead_letters(
    sdk: Driver, shared_server: ServerProcess, reader: str, sealed_only: bool
) -> None:
    """X5: what the client cannot open becomes a dead letter at once. With `sealed_only`, so does a plain message."""
    planner, translator = [
        await sdk.connect(shared_server.url, **options) for options in (PLANNER, TRANSLATOR)
    ]
    box, dead = await new_mailboxes(translator)
    await planner.send(box, "for another agent", seal_for="Third Agent")
    await planner.send(box, "plain")
    await planner.send(box, "sealed", seal_for="translator")
    source = (
        None
        if reader == "receive"
        else await getattr(translator, reader)(box, sealed_only=sealed_only)
    )

    async def take() -> tuple[str, bytes]:
        if source is None:
            message = await translator.receive(box, sealed_only=sealed_only)
        elif reader == "consume":
            message = await source.next()
        else:
            run = await source.event("run")
            await run.finish(None)
            message = run.message
        return message.sender, message.payload

    expected = [("", b"plain"), ("planner", b"sealed")][sealed_only:]
    assert [await take() for _ in expected] == expected
    for letter in await dead_letters(translator, dead, 1 + sealed_only):
        assert letter.headers["mq9-dead-letter-error"].startswith("NOT_SEALED")
        assert letter.headers["mq9-dead-letter-deliveries"] == "1"
    await planner.send(box, "to a reader that waits", seal_for="translator")
    assert await take() == ("planner", b"to a reader that waits")


async def test_client_without_a_key(sdk: Driver, client: Any, shared_server: ServerProcess) -> None:
    """X5: its function never gets ciphertext. The recipient can read the dead letter, and a program can return it unchanged."""
    planner, translator = [
        await sdk.connect(shared_server.url, **options) for options in (PLANNER, TRANSLATOR)
    ]
    box, dead = await new_mailboxes(client)
    await planner.send(box, 5, seal_for="translator")
    worker = await client.work(box)
    (opened,) = await dead_letters(translator, dead, 1)
    await worker.stop()
    assert (opened.sender, opened.payload) == ("planner", b"5")
    (letter,) = await translator.fetch(dead, group_name="redrive")
    await client.send(box, letter.payload, headers={"mq9-sealed": letter.headers["mq9-sealed"]})
    message = await translator.receive(box, sealed_only=True)
    assert (await value_of(sdk, message), message.sealed_id) == (5, opened.sealed_id)


@pytest.mark.timeout(900, func_only=True)  # it may have to build the clients
async def test_every_client_opens_what_every_other_has_sealed(
    shared_server: ServerProcess, record_property: Any
) -> None:
    """X6: with one driver for each language that is installed."""
    async with AsyncExitStack() as stack:
        clients = {}
        for language in LANGUAGES:
            with suppress(pytest.skip.Exception):
                driver = Driver(language, await asyncio.to_thread(driver_command, language))
                stack.callback(driver.close)
                driver.attach()
                stack.push_async_callback(driver.close_clients)
                record_property("behaviours", f"{language}: X6")
                clients[language] = [
                    await driver.connect(shared_server.url, **options)
                    for options in (PLANNER, TRANSLATOR)
                ]
        box = (await clients["python"][0].mailbox_create(ttl_s=600)).address
        for language, (planner, _) in clients.items():
            for value in VALUES:
                await planner.send(box, value, seal_for="translator", tags=[language])
        for reader, (_, translator) in clients.items():
            for writer in clients:
                messages = await translator.query(box, tags=[writer])
                assert [each.sender for each in messages] == ["planner"] * len(VALUES), (
                    f"{reader} opens {writer}"
                )
                values = [await value_of(translator.driver, each) for each in messages]
                assert values == list(VALUES), f"{reader} opens {writer}"
