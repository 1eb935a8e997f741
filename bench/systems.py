"""What `bench.cluster` asks of the systems it compares, and what both need for that."""

import json
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final, Protocol

from bench.broker import LoadFailed, cpu_s
from tests.support.raw import Closed, RawClient

HOST: Final = "127.0.0.1"
# where the load connects: the node that leads what it uses, or another one
PLACES: Final = ("leader", "other")
REST_S: Final = 0.25  # one look at how busy a system is
RESTS_MAX: Final = 40
READY_S: Final = 60.0  # a cluster, or what is made in it, that is not ready by then will not be
POLL_S: Final = 0.1
ANSWER_S: Final = 5.0  # of one request; then it is made again


@dataclass(frozen=True, slots=True)
class Box:
    """A mailbox, or a stream. `ports`: of the node to connect to, by place."""

    name: str
    ports: dict[str, int]


class System(Protocol):
    """Three nodes that store everything three times."""

    name: str

    def pids(self) -> list[int]:
        """All its processes."""
        ...

    def boxes(self, count: int) -> list[Box]:
        """New mailboxes, led by all nodes round-robin."""
        ...

    def add_readers(self, boxes: list[Box]) -> list[Box]:
        """What reading needs and writing does not; the boxes with the ports to read at."""
        ...

    def drop(self, boxes: list[Box]) -> None:
        """Take them away with what is in them."""
        ...

    def send_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        """(subjects, what a good reply holds) for `load send`."""
        ...

    def pull_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        """(mode, what to read) for the pulling modes."""
        ...


def used_s(pids: Iterable[int]) -> float:
    """Processor seconds of these processes so far."""
    return sum(map(cpu_s, pids))


def ask(port: int, subject: str, body: dict[str, Any]) -> dict[str, Any] | None:
    """One request to one node; None when it gives no answer now."""
    try:
        client = RawClient(HOST, port, timeout_s=ANSWER_S)
        try:
            client.connect()
            frame = client.request(subject.encode(), json.dumps(body).encode())
        finally:
            client.close()
    except OSError, Closed:
        return None
    return None if frame.status else dict(frame.json())


def attempts(what: str, deadline_s: float = READY_S) -> Iterator[None]:
    """Loop over this until it is done: a pause between two passes, and LoadFailed when it takes too long."""
    until_s = time.monotonic() + deadline_s
    while time.monotonic() < until_s:
        yield
        time.sleep(POLL_S)
    raise LoadFailed(f"waited {deadline_s:.0f} s for {what}")


def create_all(port: int, requests: Iterable[tuple[str, dict[str, Any]]]) -> None:
    """Send some of these subjects and bodies at a time, and repeat each until it succeeds."""

    def create(request: tuple[str, dict[str, Any]]) -> None:
        for _ in attempts(request[0]):
            if (reply := ask(port, *request)) is not None and not reply.get("error"):
                return

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(create, requests))


def wait_for_rest(pids: list[int], idle: float) -> None:
    """Wait until processes use little more than `idle` processor seconds in each second: they have deleted what was removed."""
    for _ in range(RESTS_MAX):
        before_s = used_s(pids)
        time.sleep(REST_S)  # the length of the measurement
        if used_s(pids) - before_s <= REST_S * (1.5 * idle + 0.1):
            return
