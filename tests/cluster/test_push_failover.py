"""A broker stops or dies while members on all brokers work in a queue group that gets pushed messages.

If it stops, no message is lost or delivered twice. If it dies, no message is lost, and messages that come
again are marked.

The number of repeated messages after a kill is reported, but not limited: the next leader only knows which
messages were claimed and acknowledged (docs/design/protocols.md#push).
"""

import asyncio
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import count, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import pytest

from tests.chaos.result import report
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.meta.cluster import until
from tests.support.raw import Closed, Frame, RawClient, header_block
from tests.support.server import ServerProcess
from tests.v1.mail import PUSHED, difference, fill, frames_to_end, is_marked, make, member, numbers

pytestmark = pytest.mark.anyio

BOX: Final = "work"
LARGE_BYTES: Final = 32 * 1024  # a hundred of these are several times PUSH_AHEAD_BYTES
BACKLOG: Final = 3000  # jobs at the beginning of a round; more are sent all the time
JOBS_PER_BATCH: Final = 50
ROUNDS: Final = 2
DONE_S: Final = 30.0
StopBroker = Callable[[ServerProcess], int]


class SlowlyStoppingCluster(Cluster):
    """A broker that stops waits longer than usual for its members."""

    command = [sys.executable, "-m", "tests.cluster.faulty_brokers", "patience"]  # noqa: RUF012  # as in the base class


class Outcome(NamedTuple):
    lost: list[int]
    unmarked_repeats: list[int]  # jobs that were delivered again without a mark
    repeats: int
    marked: int


def outcome(stored: Iterable[int], frames: list[Frame]) -> Outcome:
    lost, repeated = difference(stored, numbers(frames))
    unmarked = Counter(numbers(frame for frame in frames if not is_marked(frame)))
    unmarked_repeats = sorted(number for number, times in unmarked.items() if times > 1)
    return Outcome(lost, unmarked_repeats, len(repeated), sum(map(is_marked, frames)))


def read(client: RawClient, frames: list[Frame]) -> None:
    """Read messages until the broker closes the connection or replies to a PING."""
    try:
        while (frame := client.next_frame()).verb != b"PONG":
            frames.append(frame)
    except Closed:
        return


def send_jobs(broker: ServerProcess, jobs: Iterator[int], is_over: threading.Event) -> None:
    """Send jobs without a pause.

    Each has an idempotency id, so the broker can retry it when the mailbox moves.
    """
    client = broker.raw()
    subject = b"$mq9.AI.MSG.SEND." + BOX.encode()
    while not is_over.is_set():
        for number in islice(jobs, JOBS_PER_BATCH):
            client.pub(subject, b"%d" % number, header=header_block({"mq9-msg-id": str(number)}))
        client.call(b"$mq9.AI.MAILBOX.INFO." + BOX.encode())  # wait until the batch is processed


async def info(client: RawClient) -> dict[str, Any]:
    return await asyncio.to_thread(client.call, b"$mq9.AI.MAILBOX.INFO." + BOX.encode())


async def is_done(client: RawClient) -> bool:
    """Whether the group has acknowledged everything."""
    groups = (await info(client)).get("groups", ())
    return [group["lag"] for group in groups if group["name"] == "workers"] == [0]


async def work_and_stop(
    cluster: Cluster, jobs: Iterator[int], victim: ServerProcess, stop: StopBroker
) -> list[Frame]:
    """Let a group work, stop a broker, and let the group finish all jobs."""
    others = [broker for broker in cluster.running if broker is not victim]
    await asyncio.to_thread(fill, victim, BOX, islice(jobs, BACKLOG))
    received: list[Frame] = []
    is_over = threading.Event()
    with ThreadPoolExecutor(4) as pool:
        sending = pool.submit(send_jobs, others[0], jobs, is_over)
        members = {broker: member(broker, BOX, b"workers")[0] for broker in cluster.running}
        reading = [pool.submit(read, each, received) for each in members.values()]
        while len(received) < BACKLOG // 3:
            await pause(0.001)
        try:
            assert await asyncio.to_thread(stop, victim) in {0, -signal.SIGKILL}
        finally:
            is_over.set()
            await asyncio.to_thread(sending.result)
        client = others[1].raw()
        await until("the group to finish all jobs", lambda: is_done(client), DONE_S)
        for broker in others:
            members[broker].send(b"PING\r\n")
        for each in reading:
            await asyncio.to_thread(each.result)
    for broker in cluster.brokers.values():
        broker.close_clients()
    await asyncio.to_thread(victim.start)
    await cluster.settled()
    return received


def read_stored(broker: ServerProcess, count_: int) -> list[int]:
    """The jobs that the mailbox contains."""
    client = broker.raw()
    client.sub(PUSHED + BOX.encode() + b".*")
    stored: list[int] = []
    while len(stored) < count_:
        stored += numbers([client.next_frame()])
    return stored


async def run_rounds(directory: Path, stop: StopBroker, *, is_owner: bool = True) -> Outcome:
    """Repeat `work_and_stop` with the owner of the mailbox, or with another broker."""
    jobs = count()
    received: list[Frame] = []
    async with Cluster(directory, metas=1) as cluster:
        await asyncio.to_thread(make, cluster.brokers["b0"], BOX)
        for _ in range(ROUNDS):
            owner = await cluster.owner(BOX)
            victim = owner if is_owner else next(name for name in cluster.names if name != owner)
            received += await work_and_stop(cluster, jobs, cluster.brokers[victim], stop)
        broker = cluster.brokers["b0"]
        stored = await asyncio.to_thread(
            read_stored, broker, (await info(broker.raw()))["messages"]
        )
    result = outcome(stored, received)
    title = f"queue group on 3 brokers, {ROUNDS} stops of {'its owner' if is_owner else 'another'}, {len(stored)} jobs"
    unmarked = f"repeated without a mark {len(result.unmarked_repeats)}"
    report(
        title,
        f"lost {len(result.lost)}",
        unmarked,
        f"repeated {result.repeats}",
        f"marked {result.marked}",
    )
    return result


@pytest.mark.slow
@pytest.mark.parametrize("is_owner", [True, False], ids=["owner", "other"])
async def test_killed_broker_loses_nothing_and_marks_repeats(
    tmp_path: Path, is_owner: bool
) -> None:
    result = await run_rounds(tmp_path, ServerProcess.kill, is_owner=is_owner)
    assert (result.lost, result.unmarked_repeats) == ([], [])


@pytest.mark.slow
@pytest.mark.parametrize("is_owner", [True, False], ids=["owner", "other"])
async def test_stopped_broker_loses_and_repeats_nothing(tmp_path: Path, is_owner: bool) -> None:
    """A stopping owner did not wait for the reports of other brokers, and repeated their messages."""
    assert await run_rounds(tmp_path, ServerProcess.stop, is_owner=is_owner) == ([], [], 0, 0)


@pytest.mark.slow
async def test_stopping_broker_waits_for_a_slow_remote_member(tmp_path: Path) -> None:
    received: list[Frame] = []
    async with SlowlyStoppingCluster(tmp_path, metas=1) as cluster:
        await asyncio.to_thread(make, cluster.brokers["b0"], BOX)
        owner = cluster.brokers[await cluster.owner(BOX)]
        other = next(broker for broker in cluster.running if broker is not owner)
        slow, _ = member(other, BOX, b"workers", is_slow=True)
        await asyncio.to_thread(slow.flush)
        await asyncio.to_thread(fill, owner, BOX, range(100), LARGE_BYTES)
        local = owner.raw()
        stopping = asyncio.create_task(asyncio.to_thread(owner.stop))
        await asyncio.to_thread(frames_to_end, local)
        # if the broker did not wait, the mailbox would have another leader by then
        await pause(0.5)
        reading = asyncio.create_task(asyncio.to_thread(read, slow, received))
        assert await stopping == 0
        client = other.raw()
        await until("the group to finish all jobs", lambda: is_done(client), DONE_S)
        slow.send(b"PING\r\n")
        await reading
    assert outcome(range(100), received) == ([], [], 0, 0)
