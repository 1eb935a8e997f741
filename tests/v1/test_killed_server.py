"""Queue groups when the server ends. A stopped server loses and repeats nothing; a killed one loses nothing.

The server stores a claim before it writes a message to a socket, notes a receipt when the socket has accepted
it, and stores the acknowledgement with the next commit (docs/design/protocols.md#push). If the server is killed between
a write and its receipt, it repeats the messages of that write, and marks them. The tests report the numbers.
"""

import random
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from mq9.common.config.limits import PUSH_WINDOW_MESSAGES
from tests.chaos.result import report
from tests.support.raw import Frame, RawClient
from tests.support.server import ServerProcess
from tests.v1.mail import (
    difference,
    fill,
    frames_to_end,
    is_marked,
    make,
    member,
    numbers,
    read,
    read_all,
)

MEMBERS = 3
JOBS = 3000  # messages of a round: more than three members get at once
ROUNDS = 2
LONG_ROUNDS = 50
PAUSE_S = 0.0005

# A member gets at most 1 + 2 + 4 + ... + 128 messages in one run of the dispatcher, and they are one write.
WRITE_MAX = 2 * PUSH_WINDOW_MESSAGES


class Outcome(NamedTuple):
    lost: list[int]
    repeated: list[int]
    marked: int  # messages whose headers say that another client may have received them
    repeated_unmarked: list[int]


@contextmanager
def load_beside(is_wanted: bool) -> Iterator[None]:
    """Keep all processors busy."""
    programs = [
        subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(2 * is_wanted)
    ]
    try:
        yield
    finally:
        for program in programs:
            program.kill()
            program.wait()


def work_and_end(
    server: ServerProcess, box: str, count: int, end: Callable[[], object]
) -> list[Frame]:
    """Restart the server when one member has read `count` messages. Returns the frames of all members."""
    members = [member(server, box, b"workers")[0] for _ in range(MEMBERS)]
    frames = [members[0].next_frame() for _ in range(count)]
    end()
    frames += [frame for each in members for frame in frames_to_end(each)]
    server.close_clients()
    server.start()
    return frames


def run_rounds(
    end: Callable[[], object], server: ServerProcess, rounds: int, *, is_busy: bool = False
) -> Outcome:
    """End the server several times while a group works, and compare what was sent and received."""
    rng = random.Random(7)
    make(server, "ends")
    frames: list[Frame] = []
    with load_beside(is_busy):
        for number in range(rounds):
            fill(server, "ends", range(number * JOBS, (number + 1) * JOBS))
            frames += work_and_end(server, "ends", rng.randrange(1, JOBS // MEMBERS), end)
    last = rounds * JOBS
    fill(server, "ends", [last])
    final_member, _ = member(server, "ends", b"workers")
    while last not in numbers(frames[-1:]):
        frames.append(final_member.next_frame())
    # Another group gets every message, whatever happened to this one.
    assert sorted(read_all(member(server, "ends", b"auditors")[0], last)) == list(range(last + 1))
    lost, repeated = difference(range(last), numbers(frames))
    marked = sum(map(is_marked, frames))
    title = (
        f"queue group of {MEMBERS}, {rounds} ends{' of a busy machine' * is_busy}, {last} messages"
    )
    report(title, f"lost {len(lost)}", f"repeated {len(repeated)}", f"marked {marked}")
    return Outcome(lost, repeated, marked, repeated_unmarked(frames))


def repeated_unmarked(frames: list[Frame]) -> list[int]:
    """The messages that were repeated without a mark."""
    seen: set[int] = set()
    unmarked: list[int] = []
    for frame in frames:
        [number] = numbers([frame]) or [-1]
        if number in seen and not is_marked(frame):
            unmarked.append(number)
        seen.add(number)
    return unmarked


@pytest.mark.slow
@pytest.mark.parametrize("is_busy", [False, True], ids=["quiet", "busy"])
def test_stopped_server_delivers_everything_once(server: ServerProcess, is_busy: bool) -> None:
    """Messages were lost that the server had acknowledged for members whose connections it was closing."""
    assert run_rounds(server.stop, server, ROUNDS, is_busy=is_busy) == ([], [], 0, [])


def send_and_read(client: RawClient, frames: list[Frame]) -> None:
    """Send PINGs and read all frames until the server closes the connection."""
    is_over = threading.Event()

    def send() -> None:
        while not is_over.wait(PAUSE_S):
            client.send(b"PING\r\n")

    with ThreadPoolExecutor(1) as executor:
        sending = executor.submit(send)
        frames += frames_to_end(client)
        client.close()
        is_over.set()
        assert isinstance(sending.exception(), OSError | None)


@pytest.mark.slow
def test_sending_members_lose_nothing_when_server_stops(server: ServerProcess) -> None:
    """If a server closes a connection with unread data, the kernel discards its unsent messages."""
    make(server, "talk")
    fill(server, "talk", range(JOBS), 1024)
    frames: list[Frame] = []
    with ThreadPoolExecutor(MEMBERS) as executor:
        members = [member(server, "talk", b"workers")[0] for _ in range(MEMBERS)]
        for each in members:
            # the server knows the member now
            frames += [frame for frame in each.flush() if frame.verb in (b"MSG", b"HMSG")]
        readers = [executor.submit(send_and_read, each, frames) for each in members]
        server.stop()
        for reader in readers:
            reader.result()
    server.close_clients()
    server.start()
    fill(server, "talk", [JOBS])
    received = numbers(frames) + list(read_all(member(server, "talk", b"workers")[0], JOBS))
    assert difference(range(JOBS), received) == ([], [])


@pytest.mark.parametrize(
    "is_busy", [pytest.param(False, marks=pytest.mark.slow), True], ids=["quiet", "busy"]
)
def test_killed_server_repeats_at_most_one_write(server: ServerProcess, is_busy: bool) -> None:
    """Up to several hundred messages of one commit were lost: they were acknowledged, but not sent."""
    outcome = run_rounds(server.kill, server, ROUNDS, is_busy=is_busy)
    assert outcome.lost == outcome.repeated_unmarked == []
    assert len(outcome.repeated) <= ROUNDS * WRITE_MAX


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_many_ends(server: ServerProcess, make_server: Callable[[], ServerProcess]) -> None:
    assert run_rounds(server.stop, server, LONG_ROUNDS) == ([], [], 0, [])
    killed = make_server().start()
    outcome = run_rounds(killed.kill, killed, LONG_ROUNDS)
    assert outcome.lost == outcome.repeated_unmarked == []
    assert len(outcome.repeated) <= LONG_ROUNDS * WRITE_MAX


@pytest.mark.slow
def test_idle_group_of_a_killed_server_gets_everything_once(server: ServerProcess) -> None:
    make(server, "idle")
    received: list[int] = []
    for number in range(4):
        fill(server, "idle", range(number * 100, (number + 1) * 100))
        client, _ = member(server, "idle", b"workers")
        received += read(client, 100)
        client.flush()  # the reply shows that the server has finished the write and its receipt
        server.kill()
        server.start()
        server.close_clients()
    assert received == list(range(400))
