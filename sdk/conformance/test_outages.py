"""What a function and a caller see while the broker is silent or unreachable."""

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import mq9
from mq9.testing.server import MemoryServer
from sdk.conformance.broker import scripted_broker
from sdk.conformance.driver import DEADLINE_S, Driver, DriverError
from sdk.conformance.stepping import clocked, new_box, run_step
from tests.client.proxy import Proxy
from tests.cluster.processes import Cluster
from tests.support.nats_server import NatsServer
from tests.support.real_time import pause_for

pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(90, func_only=True)]
__all__ = ["clocked"]  # a fixture

TIMEOUT_S = 0.5  # of a worker's client; an outage lasts for more than two of them
PATIENT_S = 600  # A call with this deadline would outlast the driver's.
HASTY_S = 2  # An outage outlasts this deadline, but not in the first call.
# Programs catch only a timeout around these calls, because release 0.10 gives no other error.
ONLY_TIMEOUT = {
    "python": ("results",),
    "go": ("receive",),
    "rust": ("results",),
    "csharp": ("receive", "results"),
}
UNREPLICATED = {"replication_factor": 1, "min_in_sync": 1}  # No other broker can take over.


class Outage(Proxy):
    """Makes the broker unreachable, from a certain request on."""

    async def during(
        self, request: bytes, call: Any, *, meanwhile: Callable[[], Awaitable[None]] | None = None
    ) -> Any:
        """Return the outcome of a call whose `request` meets an outage."""
        self.has_dropped.clear()
        self.lose_requests_from = (request,)
        calling = asyncio.ensure_future(call)
        await asyncio.wait_for(self.has_dropped.wait(), DEADLINE_S)
        self.refuse()
        self.cut()
        await asyncio.wait([calling], timeout=3 * TIMEOUT_S)
        if meanwhile is not None:
            await meanwhile()
        self.lose_requests = False
        await self.listen()
        return await calling


@pytest.fixture
async def outage(clocked: MemoryServer) -> AsyncIterator[Outage]:
    async with Outage(clocked.port) as proxy:
        yield proxy


@pytest.fixture
async def direct(clocked: MemoryServer) -> AsyncIterator[mq9.Client]:
    """A client that the outage does not reach."""
    async with mq9.connect(clocked.url) as client:
        yield client


async def test_outage_after_a_subtask(outage: Outage, sdk: Driver, direct: mq9.Client) -> None:
    """S94: a function that resumes after its subtask gets the result, and no error."""
    client = await sdk.connect(outage.url, timeout_s=TIMEOUT_S)
    box, card = await new_box(client), await direct.mailbox_create("card")
    worker, task = await client.work(box), await direct.submit(box, "order")
    run = await worker.event("run")
    await run_step(run, "load", 1)
    assert await run.call("card", "order") is None
    async with direct.work(card, lambda _: "paid"):
        run = await worker.event("run")
    await run.step("load")
    assert await outage.during(b"TASK.GET.card", run.call("card", "order")) == "paid"
    await run.finish("done")
    assert await task.result() == "done"


async def test_outage_in_each_call(
    outage: Outage, sdk: Driver, direct: mq9.Client, tmp_path: Path
) -> None:
    """S94: the calls of a run and of its subtask wait until the broker is back."""
    client = await sdk.connect(outage.url, timeout_s=TIMEOUT_S)
    box, card = await new_box(client), await direct.mailbox_create("card")
    worker, task = await client.work(box), await direct.submit(box, "order")
    run = await worker.event("run")
    (path := tmp_path / "file").write_bytes(secrets.token_bytes(600_000))
    assert await outage.during(b"TASK.UPDATE", run_step(run, "load", 1)) == 1
    child = await outage.during(b"OBJECT.PUT", run.submit("card", path, name="pay"))
    assert await outage.during(b"TASK.SIGNAL.card", child.signal("go", True))
    async with direct.work(card, lambda _: "paid"):
        assert await direct.task(child.id).result() == "paid"
    assert await outage.during(b"TASK.GET.card", child.result(timeout_s=0.1)) == "paid"
    await run.finish("done")
    assert await task.result() == "done"


@pytest.mark.parametrize("is_finished", [False, True], ids=["taken", "finished"])
async def test_lease_ends_in_an_outage(
    clocked: MemoryServer, outage: Outage, sdk: Driver, direct: mq9.Client, *, is_finished: bool
) -> None:
    """S95: a function begins no fallback if another worker has got its task meanwhile."""
    client = await sdk.connect(outage.url, timeout_s=TIMEOUT_S)
    box = await new_box(client)
    await direct.mailbox_create("card")
    worker = await client.work(box)
    task = await direct.submit(box, "order")
    run = await worker.event("run")
    await run_step(run, "load", 1)
    is_taken = asyncio.Event()

    async def hold(_: str) -> None:
        is_taken.set()
        await asyncio.Event().wait()

    async def take_over() -> None:
        if is_finished:  # For this run, that is the same as a result of another worker.
            await task.cancel()
            return
        clocked.advance(60)
        other = direct.work(box, hold)
        other.start()
        await asyncio.wait_for(is_taken.wait(), DEADLINE_S)

    async def pay() -> None:
        await asyncio.gather(run.submit("card", "order"), return_exceptions=True)
        await asyncio.gather(run.step("wallet"), return_exceptions=True)

    # These begin only when `during` has prepared the outage.
    waits = paying, trying, stopping = [
        asyncio.ensure_future(each) for each in (pay(), run.event("try"), run.event("stopped"))
    ]
    try:
        ending = asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await outage.during(b"TASK.SUBMIT", ending, meanwhile=take_over)
        assert paying.done() or stopping.done()
        await client.health()  # A step that was begun would be announced by now.
        assert not trying.done()
    finally:
        for each in waits:
            each.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
        await direct.close()


async def error_code(call: Awaitable[Any]) -> str:
    with pytest.raises(DriverError) as caught:
        await call
    return caught.value.code


async def limited_calls(client: Any, box: str, task_id: str, group_id: str) -> list[str]:
    """Return the error codes of calls with a limit of zero, and with a short one."""
    task, group = await client.task(task_id), await client.task_group(group_id)
    calls = []
    for number, timeout_s in enumerate((0, 1)):
        calls += [
            task.result(timeout_s=timeout_s),
            client.receive(box, group_name=f"g{number}", timeout_s=timeout_s),
            group.results(timeout_s=timeout_s),
        ]
    failures = await asyncio.gather(*calls, return_exceptions=True)
    assert all(isinstance(each, DriverError) for each in failures), failures
    return [each.code for each in failures if isinstance(each, DriverError)]


async def test_limits_with_a_silent_broker(sdk: Driver, nats_server: NatsServer) -> None:
    """T12: a call ends soon after its own limit, and not after the deadline of its client."""
    async with scripted_broker(nats_server) as broker:
        broker.answer = lambda _: None
        client = await sdk.connect(nats_server.url, timeout_s=PATIENT_S)
        assert await limited_calls(client, "box~token", "box/t1", "box/g1") == ["TIMEOUT"] * 6


async def check_polling(sdk: Driver, patient: Any, hasty: Any, limit_s: float = 0.1) -> None:
    """Check the calls of a client whose deadline outlasts the outage, and of one whose does not."""
    task, group = await hasty.task("box/t1"), await hasty.task_group("box/g1")
    calls = {
        "result": partial(task.result, timeout_s=limit_s),
        "receive": partial(hasty.receive, "box~token", timeout_s=limit_s),
        "results": partial(group.results, timeout_s=limit_s),
    }
    never_unavailable = ONLY_TIMEOUT.get(sdk.language, ())

    async def code_of(name: str) -> str:
        return await error_code(calls[name]())

    async def poll(name: str) -> None:
        while (code := await code_of(name)) == "TIMEOUT":
            pass
        assert code == "UNAVAILABLE", name

    async with asyncio.timeout(2 * DEADLINE_S):
        polls = [poll(name) for name in calls if name not in never_unavailable]
        codes, *_ = await asyncio.gather(
            limited_calls(patient, "box~token", "box/t1", "box/g1"), *polls
        )
    # In Rust, `result` reports each outage, as in release 0.10: an error has only one variant.
    of_result = "UNAVAILABLE" if sdk.language == "rust" else "TIMEOUT"
    assert codes == [of_result, "TIMEOUT", "TIMEOUT"] * 2
    assert set(await asyncio.gather(*map(code_of, never_unavailable))) <= {"TIMEOUT"}


async def test_limits_with_an_unreachable_broker(outage: Outage, sdk: Driver) -> None:
    """T12: the error is TIMEOUT until the outage outlasts the client's deadline, then UNAVAILABLE."""
    clients = [await sdk.connect(outage.url, timeout_s=each) for each in (PATIENT_S, HASTY_S)]
    outage.refuse()
    outage.cut()
    await check_polling(sdk, *clients)


@pytest.mark.parametrize("limit_s", [0.3, 3])
async def test_limits_with_a_refusing_broker(
    sdk: Driver, nats_server: NatsServer, limit_s: float
) -> None:
    """T12: the same holds for an outage that the state of the connection does not show.

    With these limits, a FETCH outlasts its own `receive`, and fails during a later one.
    """
    async with scripted_broker(nats_server) as broker:
        broker.answer = lambda _: {"error": "no leader", "code": "UNAVAILABLE"}
        url = nats_server.url
        patient, hasty = [await sdk.connect(url, timeout_s=each) for each in (PATIENT_S, HASTY_S)]
        await check_polling(sdk, patient, hasty, limit_s)


async def test_loop_with_pauses_learns_of_an_outage(sdk: Driver, nats_server: NatsServer) -> None:
    """T12: a program that works between its calls gets UNAVAILABLE too.

    A FETCH is still running when the next `receive` begins, and two pauses outlast the client's
    deadline. So if that `receive` did not count as a failure, each outage would look like a new one.
    """
    async with scripted_broker(nats_server) as broker, asyncio.timeout(3 * DEADLINE_S):
        broker.answer = lambda _: {"error": "no leader", "code": "UNAVAILABLE"}
        client = await sdk.connect(nats_server.url, timeout_s=5)
        call = partial(client.receive, "box~token")
        if "receive" in ONLY_TIMEOUT.get(sdk.language, ()):
            call = (await client.task("box/t1")).result
        while (code := await error_code(call(timeout_s=0.1))) == "TIMEOUT":
            await pause_for(3)
        assert code == "UNAVAILABLE"


async def test_limit_of_zero_asks_once(outage: Outage, sdk: Driver, direct: mq9.Client) -> None:
    """T14: what the broker has already is returned."""
    client = await sdk.connect(outage.url)
    jobs, inbox = await new_box(client), await new_box(client)
    task, group = await client.submit(jobs, 1), await client.submit_many(jobs, [2, 3])
    async with direct.work(jobs, lambda number: 2 * number):
        await asyncio.gather(task.result(), group.results())
    await client.send(inbox, "hello")
    assert await task.result(timeout_s=0) == 2
    assert await group.results(timeout_s=0) == [4, 6]
    assert (await client.receive(inbox, timeout_s=0)).payload == b"hello"


async def test_receive_that_gives_up_holds_no_message(tap: Any, sdk: Driver, client: Any) -> None:
    """T13: the broker gets the FETCH after the call has ended, and another reader gets the message."""
    box = str((await client.mailbox_create(ttl_s=600, ack_wait_s=PATIENT_S)).address)
    reader = await sdk.connect(tap.url, timeout_s=PATIENT_S, silence_s=PATIENT_S)
    await client.send(box, "hello")
    tap.is_passing.clear()
    with pytest.raises(DriverError, match="TIMEOUT"):
        await reader.receive(box, timeout_s=0.1)
    tap.is_passing.set()
    await tap.until(lambda: tap.requests("ACK"))
    message = await client.receive(box)
    assert (message.payload, message.deliveries) == (b"hello", 1)


@pytest.mark.long
async def test_silent_leader_of_a_subtask(sdk: Driver, tmp_path: Path) -> None:
    """S94, T12: in a cluster, the connected broker replies, but the one with the subtask hangs."""
    async with Cluster(tmp_path, metas=1, brokers=2, meta_settings=UNREPLICATED) as cluster:
        boxes = {await cluster.owner(f"box{number}"): f"box{number}" for number in range(32)}
        url = cluster.brokers["b0"].url
        client = await sdk.connect(url, timeout_s=3)
        caller = await sdk.connect(url, timeout_s=PATIENT_S)
        for box in boxes.values():
            await caller.mailbox_create(box)
        worker, task = await client.work(boxes["b0"]), await caller.submit(boxes["b0"], "order")
        run = await worker.event("run")
        child = await run.submit(boxes["b1"], "order")
        async with mq9.connect(url) as direct, direct.work(boxes["b1"], lambda _: "paid"):
            await direct.task(child.id).result()

        cluster.pause("b1")
        try:
            paying = asyncio.ensure_future(child.result(timeout_s=0.1))
            for _ in range(2):  # Together, they outlast the deadline of the worker's client.
                with pytest.raises(DriverError, match=r"TIMEOUT|UNAVAILABLE"):
                    await (await caller.task(child.id)).result(timeout_s=1)
        finally:
            cluster.resume("b1")
        assert await paying == "paid"
        await run.finish("done")
        assert await task.result() == "done"
