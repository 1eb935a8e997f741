"""All clients compute the same digest for an input: docs/design/tasks.md#input-digests.

In vectors/inputs.json, the digest of each of the `payloads` is the SHA-256 of `hashed`. `keyed` is
its form for the `msg_id` order-7, and the keys `old` and `new` of vectors/sealed.json.
"""

import json
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

import mq9
from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.scripted_calls import OK, broker
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.support.nats_server import NatsServer
from tests.support.server import ServerProcess

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

VECTORS = json.loads((Path(__file__).parent / "vectors/inputs.json").read_text())


async def test_digests_of_inputs(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """N4: a sealed task has a keyed digest for each own key, and a group one of all its inputs."""
    client = await sdk.connect(nats_server.url, **TRANSLATOR)
    broker.answer = lambda _: {**OK, "msg_id": 1, "task": "t", "generation": 1, "group": "g"}
    for vector in VECTORS:
        options = {"msg_id": "order-7", "seal_for": "planner", "headers": vector["headers"]}
        for payload in vector["payloads"]:
            await client.submit("box", payload.encode(), **options)
            sent = broker.requests[-1]["headers"]["mq9-input-digest"]
            assert sent == vector["keyed"], vector["name"]
    await client.submit("box", "x", seal_for="planner")
    assert "mq9-input-digest" not in broker.requests[-1]["headers"]

    broker.requests.clear()
    plain = [each for each in VECTORS if not each["headers"]]
    await client.submit_many("box", [each["payloads"][0].encode() for each in plain], msg_id="job")
    digests = b"".join(sha256(each["hashed"].encode()).digest() for each in plain)
    assert broker.requests[0]["body"]["input_digest"] == sha256(digests).hexdigest()[:32]


@pytest.mark.parametrize("seal", [{}, {"seal_for": "translator"}], ids=["plain", "sealed"])
@pytest.mark.parametrize("call", ["submit", "submit_many"])
async def test_id_with_another_input_is_refused(
    sdk: Driver, shared_server: ServerProcess, call: str, seal: dict[str, Any]
) -> None:
    """N4: the same value finds the task of another language. Another one needs `use_existing`."""
    client = await sdk.connect(shared_server.url, **PLANNER)
    box, options = (await client.mailbox_create(ttl_s=600)).address, {"msg_id": "7", **seal}
    async with mq9.connect(shared_server.url, **PLANNER) as python:
        first = await getattr(python, call)(box, [{"order": 7, "euros": 30.0}], **options)
    submit = getattr(client, call)
    assert (await submit(box, [{"euros": 30, "order": 7}], **options)).id == first.id
    with pytest.raises(DriverError, match=first.id.partition("/")[2].partition(".")[0]) as refusal:
        await submit(box, [{"euros": 30, "order": 8}], **options)
    assert refusal.value.code == "MSG_ID_REUSED"
    assert (await submit(box, [{"order": 8}], use_existing=True, **options)).id == first.id
