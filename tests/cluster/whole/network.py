"""TCP connections between simulated machines, with delays and partitions.

A connection keeps the order of its packets, and loses none. While the way is cut, it retransmits
with TCP's backoff, so packets can arrive long after a partition has healed. A machine acknowledges
packets also for a frozen process, and resets the connections of a dead one. Buffers have no limit.
"""

import math
from collections import deque
from collections.abc import Callable
from enum import Enum, auto
from itertools import count
from typing import Any, Final

from tests.cluster.whole.world import WORLD, Machine, Process

_DELAY_S: Final = 0.0001  # of a packet in a healthy network; the jitter adds up to twice as much
_RETRANSMISSION_S: Final = 0.2  # doubles each time

Address = tuple[str, int]


class Signal(Enum):
    """A packet without data."""

    OPEN = auto()
    ACCEPTED = auto()
    CLOSED = auto()
    RESET = auto()


class Endpoint:
    """One end of a connection. Its owner sets `on_input`, and takes the packets from `inbox`."""

    def __init__(self, machine: Machine, port: int) -> None:
        self.machine = machine
        self.address = (machine.ip, port)
        self.peer: Endpoint
        self.inbox: deque[Any] = deque()
        self.on_input: Callable[[], object] = lambda: None  # runs outside of all threads
        self.is_open = False
        self.timeout_s = math.inf  # TCP_USER_TIMEOUT
        self.retransmissions = 0
        self.unacknowledged_since_s: float | None = None
        self._process: Process
        self._undelivered: list[object] = []
        self._last_arrival_s = 0.0

    def open_in(self, process: Process) -> None:
        self.is_open, self._process = True, process
        process.resources[self.close] = None

    def send(self, packet: object) -> None:
        arrival_s = WORLD.now_s + NETWORK.delay_s(self.machine, self.peer.machine)
        self._last_arrival_s = max(arrival_s, self._last_arrival_s)
        WORLD.at(self._last_arrival_s, self._arrive, packet)

    def close(self) -> None:
        """What was sent still arrives, unless the machine has lost its power."""
        if self.is_open:
            self._release()
            if self.machine.is_on:
                self.send(Signal.CLOSED)
            else:
                self._undelivered.clear()

    def _release(self) -> None:
        self.is_open = False
        del self._process.resources[self.close]

    def _arrive(self, packet: object) -> None:
        here, there = self.machine, self.peer.machine
        if self._undelivered or not NETWORK.reaches(here, there):
            self._undelivered.append(packet)
        else:
            self.peer._receive(packet)
            if NETWORK.reaches(there, here):
                return
        if self.unacknowledged_since_s is None:
            self.unacknowledged_since_s = WORLD.now_s
            WORLD.after(_RETRANSMISSION_S, self._retransmit, WORLD.now_s)

    def _retransmit(self, since_s: float) -> None:
        here, there = self.machine, self.peer.machine
        if NETWORK.reaches(here, there):
            packets, self._undelivered = self._undelivered, []
            for packet in packets:
                self.peer._receive(packet)
            if NETWORK.reaches(there, here):
                self.retransmissions, self.unacknowledged_since_s = 0, None
                return
        left_s = since_s + self.timeout_s - WORLD.now_s
        if left_s <= 0:
            self._receive(Signal.RESET)
            return
        self.retransmissions += 1
        pause_s = _RETRANSMISSION_S * 2**self.retransmissions
        WORLD.after(min(pause_s, left_s + _DELAY_S), self._retransmit, since_s)

    def _receive(self, packet: object) -> None:
        if packet is Signal.OPEN and (accept := NETWORK.listeners.get(self.address)):
            self.send(Signal.ACCEPTED)
            accept(self)
        elif self.is_open:
            if packet is Signal.RESET:
                self._release()
            self.inbox.append(packet)
            self.on_input()
        elif packet is not Signal.RESET and packet is not Signal.CLOSED:
            self.send(Signal.RESET)


class Network:
    """The machines, and the ways between them. Each direction has its own faults."""

    def __init__(self) -> None:
        self.machines: dict[str, Machine] = {}  # by IP address
        self.listeners: dict[Address, Callable[[Endpoint], None]] = {}
        self.cuts: set[tuple[str, str]] = set()  # the names of sender and receiver
        self.delays_s: dict[tuple[str, str], float] = {}
        self._ports = count(32768)

    def reaches(self, sender: Machine, receiver: Machine) -> bool:
        return sender.is_on and receiver.is_on and (sender.name, receiver.name) not in self.cuts

    def delay_s(self, sender: Machine, receiver: Machine) -> float:
        added_s = self.delays_s.get((sender.name, receiver.name), 0.0)
        return added_s + _DELAY_S * (1 + 2 * WORLD.random.random())

    def listen(self, address: Address, on_connection: Callable[[Endpoint], None]) -> None:
        """Accept connections for the current process, until `stop_listening` or its end."""
        process = WORLD.thread.process

        def accept(endpoint: Endpoint) -> None:
            endpoint.open_in(process)
            on_connection(endpoint)

        self.listeners[address] = accept
        process.resources[lambda: self.stop_listening(address)] = None

    def stop_listening(self, address: Address) -> None:
        self.listeners.pop(address, None)

    def connect(self, ip: str, port: int) -> Endpoint:
        """Open a connection of the current process. Its first packet is ACCEPTED or RESET."""
        near, far = Endpoint(WORLD.machine, next(self._ports)), Endpoint(self.machines[ip], port)
        near.peer, far.peer = far, near
        near.open_in(WORLD.thread.process)
        near.send(Signal.OPEN)
        return near


NETWORK: Final = Network()
