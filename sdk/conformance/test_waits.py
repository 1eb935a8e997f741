"""Calls that wait: for many tasks, for a broker that is slow, and while the client ends."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any, Final

import pytest

import mq9
from mq9.common.config.limits import WAITERS_PER_CONNECTION_MAX
from sdk.conformance.broker import NO_MESSAGES, ScriptedBroker, scripted_broker
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from tests.support.nats_server import NatsServer
from tests.support.real_time import pause_for
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]

OK: Final = {"error": ""}
SLOW_S: Final = 2.5


@pytest.fixture
async def broker(nats_server: NatsServer) -> AsyncIterator[ScriptedBroker]:
    async with scripted_broker(nats_server) as running:
        yield running


async def test_many_callers_wait(client: Any, box: str, shared_server: ServerProcess) -> None:
    """U1: one client waits for a result more often than it can wait for messages."""
    task = await client.submit(box, 21)
    results = asyncio.gather(*(task.result() for _ in range(WAITERS_PER_CONNECTION_MAX + 100)))
    await asyncio.gather(*(task.status() for _ in range(100)))  # these requests follow the others
    async with (
        mq9.connect(shared_server.url) as worker,
        worker.work(box, lambda number: 2 * number),
    ):
        assert set(await results) == {42}


@pytest.mark.parametrize("call", ["result", "results"])
async def test_canceled_wait_frees_its_place(
    sdk: Driver, broker: ScriptedBroker, nats_server: NatsServer, call: str
) -> None:
    """U2: the client tells the broker which request has no caller any more."""
    broker.answer = lambda _: None
    client = await sdk.connect(nats_server.url, timeout_s=DEADLINE_S)
    awaited = await (client.task_group if call == "results" else client.task)("my.box/t1")
    waiting = asyncio.ensure_future(getattr(awaited, call)())
    await asyncio.wait_for(broker.received.wait(), DEADLINE_S)
    sdk.cancel_running()
    with pytest.raises(DriverError):
        await waiting
    assert await asyncio.wait_for(broker.ended_waits.get(), DEADLINE_S) == (
        "$mq9.AI.WAIT.END.my.box",
        broker.reply_subjects[0],
    )


async def test_drain_does_not_wait_for_messages(client: Any, box: str) -> None:
    """L5: `drain` ends the calls that wait for messages. Otherwise it would take longer than a call of the driver may."""
    fetching = asyncio.ensure_future(client.fetch(box, group_name="fetching", max_wait_s=60))
    receiving = asyncio.ensure_future(client.receive(box))
    await client.work(box, group_name="working", max_wait_s=60)
    while len((await client.mailbox_info(box)).groups) < 3:
        pass
    await client.drain(timeout_s=60)
    assert await fetching == []
    with pytest.raises(DriverError):
        await receiving


class SlowBroker:
    """Delays by SLOW_S the first reply to each command in `slow`, and for MSG.ACK each reply.

    A consumer gets one message.
    """

    def __init__(self, broker: ScriptedBroker) -> None:
        self.slow: set[str] = set()
        self.answered: list[str] = []  # the commands that were slow
        self._broker = broker
        self._messages = [{"msg_id": 1, "payload": "Z28=", "fence": "f1", "deliveries": 1}]
        self._replying: list[asyncio.Task[None]] = []
        broker.answer = self._answer

    def _answer(self, request: dict[str, Any]) -> Any:
        command = ".".join(request["subject"].split(".")[2:4])
        if command == "MSG.FETCH":
            return {**OK, "messages": [self._messages.pop()]} if self._messages else NO_MESSAGES
        if command == "MAILBOX.INFO":
            return {"error": "no such mailbox", "code": "MAILBOX_NOT_FOUND"}
        reply = {
            **OK,
            "instances": 1,
            "mail_address": request["body"].get("name", ""),
            "mailbox": request["body"].get("name", ""),
            "is_new": True,
        }
        if command not in self.slow:
            return reply
        # A drain can cancel an ACK that is on its way, and must then wait for its repetition.
        if command != "MSG.ACK":
            self.slow.remove(command)
        self._replying.append(
            asyncio.create_task(self._reply_late(command, self._broker.reply_subjects[-1], reply))
        )
        return None

    async def _reply_late(self, command: str, reply_subject: str, reply: dict[str, Any]) -> None:
        await pause_for(SLOW_S)
        self.answered.append(command)
        await self._broker.respond(reply_subject, reply)


async def test_inner_requests_have_the_deadline(
    sdk: Driver, broker: ScriptedBroker, nats_server: NatsServer
) -> None:
    """T9: the start and the end of an agent, and the last acknowledgement of a worker, wait for the deadline of the client."""
    slow = SlowBroker(broker)
    slow.slow = {"AGENT.REGISTER", "AGENT.UNREGISTER", "MSG.ACK"}
    client = await sdk.connect(nats_server.url, timeout_s=DEADLINE_S)

    async def run_agent() -> None:
        await (await client.agent("patient", "Waits", key="a key for this test")).close()
        assert [each for each in slow.answered if each != "MSG.ACK"] == [
            "AGENT.REGISTER",
            "AGENT.UNREGISTER",
        ]

    async def run_worker() -> None:
        worker = await client.work("box~token")
        await (await worker.event("run")).finish(None)
        await worker.drain()
        assert "MSG.ACK" in slow.answered

    await asyncio.gather(run_agent(), run_worker())


async def test_broker_may_load_its_model(
    sdk: Driver, broker: ScriptedBroker, nats_server: NatsServer
) -> None:
    """T9: REGISTER and DISCOVER wait four times as long as other calls."""
    slow = SlowBroker(broker)
    slow.slow = {"AGENT.REGISTER", "AGENT.DISCOVER"}
    client = await sdk.connect(nats_server.url, timeout_s=SLOW_S - 0.1)
    await asyncio.gather(
        client.agent_register({"name": "first"}), client.agent_discover("translate")
    )
    assert sorted(slow.answered) == ["AGENT.DISCOVER", "AGENT.REGISTER"]


async def test_close_does_not_wait_for_the_deadline(
    sdk: Driver, broker: ScriptedBroker, nats_server: NatsServer
) -> None:
    """L3: `close` ends although the broker does not answer the last acknowledgement, and the deadline is far."""
    SlowBroker(broker)
    client = await sdk.connect(nats_server.url, timeout_s=600)
    run = await (await client.work("box~token")).event("run")
    broker.answer = lambda _: None
    await run.finish(None)
    while not any(".MSG.ACK." in request["subject"] for request in broker.requests):
        broker.received.clear()
        await broker.received.wait()
    await client.close()
    with pytest.raises(DriverError, match="closed"):
        await client.send("box", "late")
