"""What workers do when the content policy rejects what they send. A scripted broker answers."""

import asyncio
import json
from typing import Any

import pytest

from sdk.conformance.broker import NO_MESSAGES, ScriptedBroker, scripted_broker
from sdk.conformance.driver import Driver, DriverError
from tests.support.nats_server import NatsServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

CARD = "4111 1111 1111 1111"
VIOLATION = {
    "error": "content policy: card (1) in the payload",
    "code": "POLICY_VIOLATION",
    "findings": {"card": 1},
    "line": "check > card=reject",
}


class Policy:
    """Delivers one message, and rejects each request that contains CARD."""

    def __init__(self, broker: ScriptedBroker, *, is_task: bool) -> None:
        message = {"msg_id": 1, "payload": "Z28=", "fence": "f1", "deliveries": 1}
        self._messages = [
            {**message, "task": "t1", "headers": {"mq9-attempt": "1"}} if is_task else message
        ]
        self.rejected = 0
        # the accepted requests that end the delivery
        self.outcomes: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        broker.answer = self._answer

    def _answer(self, request: dict[str, Any]) -> Any:
        body = request["body"]
        if "MSG.FETCH" in request["subject"]:
            messages, self._messages = self._messages, []
            return {"error": "", "messages": messages} if messages else NO_MESSAGES
        if "TASK.GET" in request["subject"]:
            return None  # the worker waits for a cancellation
        if CARD in json.dumps(body):
            self.rejected += 1
            return VIOLATION
        if body.get("outcome") != "working":
            self.outcomes.put_nowait(body)
        return {"error": "", "state": body.get("state"), "generation": 3}


@pytest.mark.parametrize(
    "content", ["result", "sends", "question", "progress", "reason", "sends of a message"]
)
async def test_rejected_work_is_not_repeated(
    sdk: Driver, nats_server: NatsServer, content: str
) -> None:
    """G1: the task fails at once, and an ordinary message becomes a dead letter. The reason is the text of the broker."""
    is_task = content != "sends of a message"
    async with scripted_broker(nats_server) as broker:
        policy = Policy(broker, is_task=is_task)
        client = await sdk.connect(nats_server.url)
        worker = await client.work("box~token")
        run = await worker.event("run")
        if content in ("question", "progress"):
            with pytest.raises(DriverError, match=r"Forbidden: .*POLICY_VIOLATION"):
                await (run.ask if content == "question" else run.progress)(CARD)
            await run.rethrow()
        elif content == "reason":
            await run.fail(CARD, state="failed")
        else:
            if content != "result":
                await run.send("out", CARD)
            await run.finish(CARD if content == "result" else None)
        outcome = await asyncio.wait_for(policy.outcomes.get(), 20)
        assert (outcome["state"] if is_task else outcome["outcome"], policy.rejected) == (
            "failed" if is_task else "dead",
            1,
        )
        assert "content policy: card (1)" in outcome["reason"]
        await worker.drain()
        assert policy.outcomes.empty()
