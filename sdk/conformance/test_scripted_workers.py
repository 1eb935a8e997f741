"""What a worker does for live output and for the limits of a message. A scripted broker answers."""

import asyncio
import statistics
import time
from collections import deque
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from typing import Any

import pytest

from sdk.conformance.broker import NO_MESSAGES, ScriptedBroker, scripted_broker, stored_message
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from sdk.conformance.sealed import PLANNER, TRANSLATOR
from tests.client.proxy import Proxy
from tests.support.nats_server import NatsServer

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(60, func_only=True)]

BOX = "box~token"
OK = {"error": ""}
SHORTEST_BATCH_S = 0.05  # Clients wait for 90 ms, but a coarse timer can be early.


class Mailbox:
    """Delivers `messages`. The test gets each other request of the worker from `next`, except renewals, and answers it."""

    def __init__(self, broker: ScriptedBroker) -> None:
        self.broker = broker
        self.messages: deque[dict[str, Any]] = deque()
        # then the test does not get acknowledgements with the outcome `done`
        self.answers_acks = False
        self.fetch_sizes: asyncio.Queue[int] = asyncio.Queue()
        # with their reply subjects
        self.requests: asyncio.Queue[tuple[str, Any, str]] = asyncio.Queue()
        broker.answer = self._answer

    def add(self, msg_id: int, headers: dict[str, str] | None = None, **fields: Any) -> None:
        """The next message. It opens a task, unless `fields` say otherwise."""
        message = {
            "msg_id": msg_id,
            "payload": "Z28=",
            "fence": f"f{msg_id}",
            "deliveries": 1,
            "task": f"t{msg_id}",
        }
        self.messages.append(
            {**message, "headers": {"mq9-attempt": "1", **(headers or {})}, **fields}
        )

    def _answer(self, request: dict[str, Any]) -> Any:
        command, body = ".".join(request["subject"].split(".")[2:4]), request["body"]
        if command == "MSG.FETCH":
            self.fetch_sizes.put_nowait(body["config"]["num_msgs"])
            messages = [
                self.messages.popleft()
                for _ in range(min(body["config"]["num_msgs"], len(self.messages)))
            ]
            return {**OK, "messages": messages} if messages else NO_MESSAGES
        if command == "MSG.ACK" and (
            body.get("outcome") == "working" or (self.answers_acks and "outcome" not in body)
        ):
            return OK
        if command != "TASK.GET":  # with this one, the worker waits for a cancellation
            self.requests.put_nowait(
                (
                    command,
                    body if command != "MSG.SEND" else request,
                    self.broker.reply_subjects[-1],
                )
            )
        return None

    async def next(self, command: str, reply: dict[str, Any] | None = OK) -> dict[str, Any]:
        """The body of the next request, which must be this command. With None, the test replies later."""
        name, body, self._reply_subject = await asyncio.wait_for(self.requests.get(), DEADLINE_S)
        assert name == command, body
        if reply is not None:
            await self.reply(reply)
        return dict(body)

    async def reply(self, reply: dict[str, Any]) -> None:
        await self.broker.respond(
            self._reply_subject, {"state": "working", "generation": 3, **reply}
        )


@pytest.fixture
async def mailbox(nats_server: NatsServer) -> AsyncIterator[Mailbox]:
    async with scripted_broker(nats_server) as broker:
        yield Mailbox(broker)


@pytest.fixture
async def client(mailbox: Mailbox, sdk: Driver, nats_server: NatsServer) -> Any:
    """A client whose requests wait until the test answers them."""
    return await sdk.connect(nats_server.url, timeout_s=DEADLINE_S, **TRANSLATOR)


@pytest.mark.parametrize("end", ["result", "question", "failure"])
async def test_parts_are_sent_before_the_end(client: Any, mailbox: Mailbox, end: str) -> None:
    """Y1: one request is in flight, and the parts that collect meanwhile share the next one. The end of the attempt waits."""
    mailbox.add(1)
    run = await (await client.work(BOX)).event("run")
    await run.emit("a")
    assert await mailbox.next("TASK.EMIT", None) == {"fence": "f1", "number": 1, "parts": ["a"]}
    for value in ("b", {"c": 1}, None):
        await run.emit(value)
    ending = asyncio.ensure_future(
        {"result": run.finish, "question": run.ask, "failure": run.fail}[end]("text")
    )
    if end != "question":  # the driver answers `ask` only after the broker
        await ending
    await mailbox.reply(OK)
    assert await mailbox.next("TASK.EMIT") == {
        "fence": "f1",
        "number": 2,
        "parts": ["b", {"c": 1}, None],
    }
    body = await mailbox.next("MSG.ACK" if end == "failure" else "TASK.UPDATE")
    assert body.get("state", body.get("outcome")) == {
        "result": "completed",
        "question": "input-required",
    }.get(end, "retry")
    await ending


async def requests_within_a_batch(run: Any, mailbox: Mailbox) -> int:
    """Emit two parts, each after the previous request. A slow machine can only lower the count."""
    count, end_s = 0, time.monotonic() + SHORTEST_BATCH_S
    for part in ("a", "b"):
        await run.emit(part)
        assert (await mailbox.next("TASK.EMIT"))["parts"] == [part]
        count += time.monotonic() < end_s
    return count


async def test_one_request_for_each_batch(client: Any, mailbox: Mailbox) -> None:
    """Y11: a later part waits for others, but not for the end of the attempt."""
    mailbox.add(1)
    run = await (await client.work(BOX)).event("run")
    assert max([await requests_within_a_batch(run, mailbox) for _ in range(4)]) <= 1
    await run.finish("done")
    await mailbox.next("TASK.UPDATE")


async def test_batches_can_be_turned_off(client: Any, mailbox: Mailbox) -> None:
    """Y11: without batches, a request can follow the previous one at once."""
    mailbox.add(1)
    run = await (await client.work(BOX, batch_output=False)).event("run")
    counts, round_trips_s = [], []
    for _ in range(10):
        counts.append(await requests_within_a_batch(run, mailbox))
        start_s = time.monotonic()
        await asyncio.gather(client.send("box", "x"), mailbox.next("MSG.SEND", {**OK, "msg_id": 1}))
        round_trips_s.append(time.monotonic() - start_s)
    await run.finish("done")
    await mailbox.next("TASK.UPDATE")
    if max(counts) < 2 and statistics.mean(round_trips_s) > SHORTEST_BATCH_S / 10:
        pytest.skip("the machine was too slow: two requests can take as long as a batch")
    assert max(counts) == 2


async def test_parts_do_not_cost_the_result(client: Any, mailbox: Mailbox) -> None:
    """Y2: a large part is an error. The client drops rejected parts, and above 1 MiB the oldest unsent ones."""
    mailbox.add(1)
    run = await (await client.work(BOX)).event("run")
    with pytest.raises(DriverError, match="PAYLOAD_TOO_LARGE"):
        await run.emit("x" * 65_535)
    await run.emit("first")
    assert (await mailbox.next("TASK.EMIT", None))["number"] == 1
    for number in range(2, 22):
        await run.emit(str(number).ljust(60_000))
    await run.finish("done")
    await mailbox.reply({"error": "content policy", "code": "POLICY_VIOLATION"})
    expected = 5  # 17 parts fit in 1 MiB
    while expected < 22:
        body = await mailbox.next("TASK.EMIT")
        numbers = [int(part.strip()) for part in body["parts"]]
        assert (body["number"], numbers) == (
            expected,
            list(range(expected, expected + len(numbers))),
        )
        expected += len(numbers)
    assert (await mailbox.next("TASK.UPDATE"))["result"] == "done"


async def test_parts_near_the_time_limit(
    sdk: Driver, mailbox: Mailbox, nats_server: NatsServer
) -> None:
    """Y2: the result waits for its parts only for half of the time that the attempt has left."""
    mailbox.add(1, {"mq9-attempt-timeout": "3"})
    client = await sdk.connect(nats_server.url, timeout_s=600)
    run = await (await client.work(BOX)).event("run")
    await run.emit("a")
    await run.finish("done")
    await mailbox.next("TASK.EMIT", None)
    assert (await mailbox.next("TASK.UPDATE"))["result"] == "done"


async def test_parts_of_a_sealed_task(
    sdk: Driver, client: Any, mailbox: Mailbox, nats_server: NatsServer
) -> None:
    """Y3: only the caller opens them. It accepts no text of the broker, and no other value of the task as a part."""
    planner = await sdk.connect(nats_server.url, **PLANNER)
    submitting = asyncio.ensure_future(planner.submit("box", "go", seal_for="translator"))
    sent = await mailbox.next("MSG.SEND", {**OK, "msg_id": 1, "task": "t1"})
    task = await submitting
    mailbox.add(
        1, {"mq9-sealed": sent["headers"]["mq9-sealed"]}, payload=stored_message(sent)["payload"]
    )
    run = await (await client.work(BOX)).event("run")
    await run.emit("a secret")
    (part,) = (await mailbox.next("TASK.EMIT"))["parts"]
    assert list(part) == ["$sealed"]
    await run.finish("done")
    result = (await mailbox.next("TASK.UPDATE"))["result"]
    for forged in ("plain", result):
        items = [("summary", "invented"), ("part", part), ("part", forged)]
        loop = await task.stream()
        for kind, value in items:
            reading = asyncio.ensure_future(loop.next())
            item = {"kind": kind, "value": value, "number": 1, "attempt": 1, "omitted": 0}
            await mailbox.next("TASK.STREAM", {**OK, "parts": [item], "next": "n", "ended": False})
            if value is forged:
                with pytest.raises(DriverError, match="NOT_SEALED"):
                    await reading
            else:
                assert (await reading).text == ("a secret" if kind == "part" else "")


async def test_time_limit(client: Any, mailbox: Mailbox) -> None:
    """Y4: the function is stopped at the limit of its attempt, and nothing is reported for it. The worker continues."""
    mailbox.add(1, {"mq9-attempt-timeout": "0.5"})
    mailbox.add(2, {"mq9-attempt-timeout": "600"})
    worker = await client.work(BOX)
    await (await worker.event("run")).event("stopped")
    await (await worker.event("run")).finish("done")
    assert (await mailbox.next("TASK.UPDATE"))["fence"] == "f2"


async def test_next_attempt_arrives_early(client: Any, mailbox: Mailbox) -> None:
    """Y4: the limit of the broker ends first. The client returns the next attempt while the function still runs."""
    mailbox.add(1, {"mq9-attempt-timeout": "1"})
    runs_until_s = time.monotonic() + 1
    worker = await client.work(BOX, concurrency=2)
    first = await worker.event("run")
    mailbox.add(1, {"mq9-attempt-timeout": "1"}, fence="again", deliveries=2)
    outcomes: list[Any] = [
        asyncio.ensure_future(each) for each in (mailbox.next("MSG.ACK"), worker.event("run"))
    ]
    done, (other,) = await asyncio.wait(outcomes, return_when=asyncio.FIRST_COMPLETED)
    other.cancel()
    may_have_ended = time.monotonic() > runs_until_s
    await first.event("stopped")
    mailbox.broker.answer = lambda _: NO_MESSAGES
    if outcomes[0] not in done and may_have_ended:
        pytest.skip(
            "the machine was too slow: the first attempt had ended before the next one arrived"
        )
    assert outcomes[0] in done, "both attempts run at the same time"
    assert (outcomes[0].result()["outcome"], outcomes[0].result()["fence"]) == ("release", "again")


@pytest.mark.parametrize("limit", ["mq9-attempt-timeout", "mq9-rate-limit"])
async def test_limited_messages_do_not_wait(client: Any, mailbox: Mailbox, limit: str) -> None:
    """Y5: after a message with a time limit or a rate limit, also a fast consumer fetches only for its free workers."""
    mailbox.answers_acks = True
    for msg_id in range(1, 21):
        mailbox.add(msg_id, {limit: "600"}, task="")
    worker = await client.work(BOX)
    for _ in range(20):
        await (await worker.event("run")).finish(None)
    await worker.drain()
    assert {mailbox.fetch_sizes.get_nowait() for _ in range(mailbox.fetch_sizes.qsize())} == {1}


async def test_try_again_at_a_time(client: Any, mailbox: Mailbox) -> None:
    """W3: the broker gets the time, and no delay."""
    at = datetime.fromtimestamp(int(datetime.now(UTC).timestamp()) + 3600, UTC)
    mailbox.add(1)
    await (await (await client.work(BOX)).event("run")).fail("the quota is used up", at=at)
    body = await mailbox.next("MSG.ACK")
    assert (body["outcome"], body["at"], body.get("delay")) == ("release", at.timestamp(), None)
    assert body["reason"] == "the quota is used up"


def lose_lease(mailbox: Mailbox, fence: str) -> None:
    """The broker rejects the renewals with this fencing token."""
    answer = mailbox.broker.answer
    assert answer is not None

    def reject(request: dict[str, Any]) -> Any:
        is_renewal = (
            request["body"].get("outcome") == "working" and request["body"]["fence"] == fence
        )
        return (
            {"error": "another worker has the message", "code": "DELIVERY_LOST"}
            if is_renewal
            else answer(request)
        )

    mailbox.broker.answer = reject


@pytest.mark.parametrize("task", ["t1", ""], ids=["task", "message"])
async def test_late_end_of_a_stopped_function(
    sdk: Driver, client: Any, mailbox: Mailbox, task: str
) -> None:
    """Y10: a function that has lost its lease ends while the next attempt for its message runs. That one keeps its result."""
    can_linger = sdk.language != "rust"  # there, the worker drops the future of a function
    mailbox.add(1, task=task)
    worker = await client.work(BOX, concurrency=2, ack_wait_s=3)
    first = await worker.event("run")
    if can_linger:
        await first.linger()
    lose_lease(mailbox, "f1")
    await first.event("stopped")
    mailbox.add(1, task=task, fence="again", deliveries=2)
    second = await worker.event("run")
    if can_linger:
        await first.finish("late")
    mailbox.add(2)
    await worker.event("run")  # the worker of the first attempt is free
    await second.finish("in time")
    body = await mailbox.next("TASK.UPDATE" if task else "MSG.ACK")
    assert (body["fence"], body.get("result")) == ("again", "in time" if task else None)


async def test_next_attempt_can_be_stopped(sdk: Driver, client: Any, mailbox: Mailbox) -> None:
    """Y10: after the late end of the earlier attempt, the client still renews the lease of the next one, and stops it."""
    mailbox.add(1)
    worker = await client.work(BOX, concurrency=2, ack_wait_s=3)
    first = await worker.event("run")
    if sdk.language != "rust":
        await first.linger()
    lose_lease(mailbox, "f1")
    await first.event("stopped")
    mailbox.add(1, fence="again", deliveries=2)
    second = await worker.event("run")
    if sdk.language != "rust":
        await first.finish("late")
    lose_lease(mailbox, "again")
    await second.event("stopped")


async def test_attempt_arrives_behind_a_stopped_one(client: Any, mailbox: Mailbox) -> None:
    """Y10: a message arrives again while its function runs. If this function is then stopped, the new attempt is returned."""
    mailbox.add(1)
    worker = await client.work(BOX, concurrency=3)
    first = await worker.event("run")
    reporting = asyncio.ensure_future(first.progress("half"))
    await mailbox.next("TASK.UPDATE", None)
    mailbox.add(1, fence="again", deliveries=2)
    mailbox.add(2, fence="again")
    await worker.event("run")
    await mailbox.reply({"error": "another worker has the message", "code": "DELIVERY_LOST"})
    # until the client has this reply, a result would count
    stopping = asyncio.ensure_future(first.event("stopped"))
    await asyncio.wait(
        [reporting, stopping], timeout=DEADLINE_S, return_when=asyncio.FIRST_COMPLETED
    )
    # some clients have stopped the function already
    ending = asyncio.ensure_future(first.finish("late"))
    body = await mailbox.next("MSG.ACK")
    assert (body["msg_id"], body["outcome"], body["fence"]) == (1, "release", "again")
    for call in (reporting, stopping, ending):
        call.cancel()
    await asyncio.gather(reporting, stopping, ending, return_exceptions=True)


async def test_repeated_fetch_of_a_busy_worker_holds(
    mailbox: Mailbox, sdk: Driver, nats_server: NatsServer
) -> None:
    """T6: without `hold`, the broker would deliver the message in progress again."""
    unanswered: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    broker = mailbox.broker
    answer = broker.answer
    assert answer is not None

    def lose_empty_replies(request: dict[str, Any]) -> Any:
        reply = answer(request)
        if reply != NO_MESSAGES:
            return reply
        unanswered.put_nowait(request["body"]["config"])
        return None

    broker.answer = lose_empty_replies
    mailbox.add(1)
    async with Proxy(nats_server.port) as proxy:
        client = await sdk.connect(proxy.url, timeout_s=DEADLINE_S, reconnect_delay_s=0.02)
        await (await client.work(BOX, concurrency=2)).event("run")
        await unanswered.get()
        proxy.cut()
        assert (await unanswered.get()).get("hold") is True
