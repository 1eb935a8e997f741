"""A client repeats a change with the same request id. A scripted broker answers."""

import json
from contextlib import suppress
from pathlib import Path

import pytest

from mq9.protocol.request_ids import needs_request_id
from sdk.conformance.broker import ScriptedBroker
from sdk.conformance.driver import Driver, DriverError
from sdk.conformance.scripted_calls import broker
from tests.support.nats_server import NatsServer

__all__ = ["broker"]  # a fixture

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

VECTORS = Path(__file__).parent / "vectors" / "requests.json"
OUTCOME_UNKNOWN = {
    "error": "unavailable: the connection to the other broker was lost; "
    "it is not known whether it processed the request",
    "code": "UNAVAILABLE",
}


async def test_each_change_keeps_its_id(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """T4: the attempts of a call share an id, and no two calls do."""
    client, used = await sdk.connect(nats_server.url), set()
    changes = {
        vector["call"]: vector
        for vector in reversed(json.loads(VECTORS.read_text()))
        if vector.get("requests") and needs_request_id(vector["requests"][0]["subject"])
    }
    assert {"mailbox_create", "agent_register", "delete"} < changes.keys()
    for call, vector in changes.items():
        broker.request_ids.clear()
        broker.replies += [OUTCOME_UNKNOWN, {"error": "no", "code": "INVALID_REQUEST"}]
        with suppress(DriverError):
            await getattr(client, call)(*vector["args"], **vector.get("options", {}))
        first, second = broker.request_ids
        assert first == second, call
        assert len(first) == 32, call
        used.add(first)
    assert len(used) == len(changes)


async def test_broker_that_ignores_the_id(
    sdk: Driver, nats_server: NatsServer, broker: ScriptedBroker
) -> None:
    """T5: the reply was lost between two brokers."""
    client = await sdk.connect(nats_server.url)
    broker.replies += [OUTCOME_UNKNOWN, {"error": "message not found", "code": "MESSAGE_NOT_FOUND"}]
    await client.delete("box", 1)
    broker.replies += [OUTCOME_UNKNOWN, {"error": "box exists", "code": "MAILBOX_EXISTS"}]
    with pytest.raises(DriverError, match="may have created the mailbox"):
        await client.mailbox_create("box")
