"""Connections that move, in one thread: real sessions and routing on the cluster of in_process_cluster.py.

Agents send numbered messages to each other, while their input is cut at any byte, links stall, and leaders hand their shards
over. Each message must arrive once and in order, and each request must get one reply. A seed decides everything.

    python -m tests.cluster.simulated_moves --runs 200 [--seed 1]
"""

import argparse
import asyncio
import itertools
import json
import random
import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, cast

import msgspec

from broker_node.clients.connection import Connection, Timing
from broker_node.clients.manager import ConnectionManager
from broker_node.clients.session_state import SessionState
from broker_node.clients.socket_passing import PassedConnection
from broker_node.cluster.routing.connection_moves import ConnectionMoves
from mq9.nats import replies
from mq9.nats.frames import Ping
from mq9.nats.replies import Delivery, ReplyParser, read_headers
from mq9.protocol.moves import INBOX_SUFFIX, LEAVE, SUGGESTION
from tests.cluster.in_process_cluster import SLOTS, InProcessCluster

# the address of all brokers, if they are workers or behind a load balancer
SHARED: Final = "shared:4222"
DELAY_S: Final = 0.002  # at most, for anything on a wire

OnReply = Callable[[Delivery], None]


class MoveSimulation:
    """The brokers between which connections move, and the `Sockets` that join them."""

    def __init__(
        self,
        seed: int = 1,
        names: str = "abc",
        *,
        has_one_address: bool = False,
        **settings: object,
    ) -> None:
        self.random = random.Random(seed)
        self.cluster = cluster = InProcessCluster(names, **settings)
        self.loop = cluster.loop
        self.wires: list[Wire] = []
        self.accepts_sockets = True
        self.managers: dict[str, ConnectionManager] = {}
        for name, member in cluster.brokers.items():
            manager = ConnectionManager(
                member.settings,
                cluster.clock,
                member.broker,
                self.loop,
                cast("Any", self),
                timing=Timing(),
            )
            is_shared = has_one_address or member.settings.reuse_port
            ConnectionMoves(
                manager, member.router, member, SHARED if is_shared else name, _Sockets(self, name)
            )
            self.managers[name] = manager

    def on_empty(self) -> None: ...

    def soon(self, call: Callable[[], None]) -> None:
        self.loop.call_later(self.random.uniform(0, DELAY_S), call)

    def advance(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.05)):
            self.cluster.advance(0.05)
            for manager in self.managers.values():
                manager.sweep()

    @property
    def moved(self) -> int:
        return sum(member.router.departures.moved for member in self.cluster.brokers.values())

    def close(self) -> None:
        """Fails if a broker keeps something of its clients."""
        for wire in self.wires:
            wire.hang_up()
        self.advance(1.5)
        assert all(manager.is_empty for manager in self.managers.values())
        self.cluster.close()


class _Sockets:
    def __init__(self, world: MoveSimulation, name: str) -> None:
        self._world, self._name = world, name

    def own_path(self) -> str:
        return self._name

    def can_reach(self, path: str) -> bool:
        return True

    def send(self, path: str, connection: Connection, state: SessionState) -> bool:
        world = self._world
        if world.accepts_sockets:
            wire = next(each for each in world.wires if each.end.connection is connection)
            copy = msgspec.msgpack.decode(msgspec.msgpack.encode(state), type=SessionState)
            wire.is_passed = True
            world.soon(partial(wire.attach, path, PassedConnection(world.managers[path], copy)))
        return world.accepts_sockets

    def close(self) -> None: ...


class _End(asyncio.Transport):
    """What one broker has of a wire."""

    def __init__(self, wire: Wire, connection: Connection) -> None:
        super().__init__({"peername": ("127.0.0.1", 1)})
        self.connection = connection
        self.is_paused = self.is_closed = False
        self._wire = wire

    def write(self, data: bytes | bytearray | memoryview) -> None:
        assert not self._wire.is_passed, "two workers write to one socket"
        self._wire.to_client(bytes(data))

    def pause_reading(self) -> None:
        self.is_paused = True

    def resume_reading(self) -> None:
        self.is_paused = False
        self._wire.world.soon(self._wire.deliver)

    def close(self) -> None:
        if not self.is_closed:
            self.is_closed = True
            self._wire.world.loop.call_soon(partial(self.connection.connection_lost, None))
            if not self._wire.is_passed:
                self._wire.to_client(b"")

    abort = close

    def is_closing(self) -> bool:
        return self.is_closed

    def can_write_eof(self) -> bool:
        return False

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None: ...

    def get_write_buffer_size(self) -> int:
        return 0


class Wire:
    """A TCP connection. Input that no broker has read stays in it."""

    def __init__(self, world: MoveSimulation, name: str, on_data: Callable[[bytes], None]) -> None:
        """`on_data` gets no bytes at the end."""
        self.world = world
        self._on_data = on_data
        self._unread = b""
        self._output: list[bytes] = []
        world.wires.append(self)
        self.attach(name, Connection(world.managers[name]))

    def attach(self, name: str, connection: Connection) -> None:
        self.broker, self.is_passed, self.end = name, False, _End(self, connection)
        connection.connection_made(self.end)
        self.world.soon(self.deliver)

    def send(self, data: bytes) -> None:
        self._unread += data
        self.world.soon(self.deliver)

    def deliver(self) -> None:
        if self._unread and not (self.end.is_paused or self.end.is_closed):
            is_cut = self.world.random.random() < 0.2
            size = self.world.random.randint(1, len(self._unread)) if is_cut else len(self._unread)
            data, self._unread = self._unread[:size], self._unread[size:]
            self.end.connection.data_received(data)
            if self._unread:
                self.world.soon(self.deliver)

    def to_client(self, data: bytes) -> None:
        self._output.append(data)
        self.world.soon(lambda: self._on_data(self._output.pop(0)))

    def hang_up(self) -> None:
        self._on_data = lambda _: None
        self.end.close()


class Client:
    """A plain NATS client, which repeats nothing. With `follows`, it moves as the SDKs do, and repeats its waiting requests."""

    def __init__(
        self,
        world: MoveSimulation,
        broker: str,
        *,
        follows: bool = False,
        prefix: str = "_INBOX",
        **connect: object,
    ) -> None:
        self.world = world
        self.suggestions: list[str] = []
        self.can_reach_others = True
        self.inbox = (
            f"{prefix}.{world.random.getrandbits(64):x}{INBOX_SUFFIX if follows else ''}.".encode()
        )
        self.unanswered: dict[bytes, tuple[bytes, OnReply]] = {}  # by reply subject, with the frame
        self._connect = replies.connect({"verbose": False, "headers": True, **connect})
        self._tokens = itertools.count()
        self._held: list[bytes] | None = None  # while the client moves
        self._open(broker)

    def _open(self, broker: str) -> None:
        self._parser = ReplyParser()
        self.wire = Wire(self.world, broker, self._on_data)
        self.wire.send(self._connect + replies.subscribe(self.inbox + b"*", b"", b"1"))

    def send(self, frame: bytes) -> None:
        (self.wire.send if self._held is None else self._held.append)(frame)

    def request(
        self, command: str, body: object, on_reply: OnReply = lambda _: None, header: bytes = b""
    ) -> None:
        reply_to = b"%b%d" % (self.inbox, next(self._tokens))
        frame = replies.publish(
            f"$mq9.AI.{command}".encode(), reply_to, header, json.dumps(body).encode()
        )
        self.unanswered[reply_to] = frame, on_reply
        self.send(frame)

    def call(self, command: str, body: object, header: bytes = b"") -> dict[str, Any]:
        """Let the time pass until the reply."""
        found: list[Delivery] = []
        self.request(command, body, found.append, header)
        self.world.advance(0.05)
        reply: dict[str, Any] = json.loads(found[0].payload)
        return reply

    def _on_data(self, data: bytes) -> None:
        if not data:
            self._on_closed()
        for frame in self._parser.feed(data):
            if isinstance(frame, Ping):
                self.wire.send(replies.PONG)
            elif not isinstance(frame, Delivery):
                assert isinstance(frame, replies.Info), frame
            elif frame.subject == self.inbox + SUGGESTION:
                self._on_suggestion(frame.payload.decode())
            elif frame.subject.startswith(self.inbox):
                # a message of a window has a reply subject, and does not end it
                (
                    self.unanswered[frame.subject]
                    if frame.reply
                    else self.unanswered.pop(frame.subject)
                )[1](frame)

    def _on_suggestion(self, address: str) -> None:
        self.suggestions.append(address)
        if self.can_reach_others and self._held is None:
            self.send(replies.publish(LEAVE, b"", b"", b""))
            self._held = []

    def _on_closed(self) -> None:
        if self._held is None:
            self.wire.broker = ""  # the client does not come back
            return
        held, self._held = self._held, None
        lost = [frame for frame, _ in self.unanswered.values() if frame not in held]
        assert all(b".FETCH." in frame or b".TASK.GET." in frame for frame in lost), (
            f"requests without a reply: {lost}"
        )
        self._open(self.suggestions[-1])
        self.send(b"".join([*lost, *held]))


class Agent:
    """Sends numbers to its partner without waiting for the replies, and works on those that it gets."""

    def __init__(self, client: Client, own: str, partner: str, *, has_window: bool) -> None:
        self.client, self.own = client, own
        self.sent = 0
        self.received: list[int] = []
        self.is_sending = True
        self._partner = partner
        self._has_window = has_window
        self._world = client.world

    def start(self) -> None:
        self._fetch()
        self._send()

    def _send(self) -> None:
        if self.is_sending:
            header = b"NATS/1.0\r\nmq9-msg-id: %d\r\n\r\n" % self.sent
            self.client.request(f"MSG.SEND.{self._partner}", self.sent, _check_success, header)
            self.sent += 1
            self._world.loop.call_later(
                self._world.random.choice((0, 0.001, 0.02, 0.06)), self._send
            )

    def _fetch(self) -> None:
        config = (
            {"window": 4, "hold": True}
            if self._has_window
            else {"num_msgs": 1, "max_wait_ms": 2000}
        )
        self.client.request(
            f"MSG.FETCH.{self.own}", {"group_name": "g", "config": config}, self._on_message
        )

    def _on_message(self, delivery: Delivery) -> None:
        if self._has_window:
            assert read_headers(delivery.header)["mq9-deliveries"] == "1", delivery
            self.received.append(int(delivery.payload))
            self._work(partial(self.client.send, replies.publish(delivery.reply, b"", b"", b"")))
        elif messages := _check_success(delivery)["messages"]:
            self.received.append(int(messages[0]["payload"]))
            self._work(partial(self._acknowledge, messages[0]["msg_id"]))
        else:
            self._fetch()

    def _work(self, then: Callable[[], None]) -> None:
        self._world.loop.call_later(self._world.random.choice((0, 0, 0.02)), then)

    def _acknowledge(self, msg_id: int) -> None:
        self.client.request(
            f"MSG.ACK.{self.own}",
            {"group_name": "g", "mail_address": self.own, "msg_id": msg_id},
            _check_success,
        )
        self._fetch()


def _check_success(delivery: Delivery) -> dict[str, Any]:
    reply: dict[str, Any] = json.loads(delivery.payload)
    assert not reply["error"], reply
    return reply


def _disturb(world: MoveSimulation, *, changes_leaders: bool) -> None:
    cluster, choose = world.cluster, world.random.choice
    link = choose(list(cluster.network.dialed.values()))
    link.is_held, world.accepts_sockets = True, world.random.random() < 0.9
    world.advance(choose((0, 0, 0.05, 0.1)))
    link.is_held, world.accepts_sockets = False, True
    cluster.network.wake()
    world.advance(0.2)
    slot = world.random.randrange(SLOTS)
    partition = cluster[cluster.leaders[slot][0]].partition(slot)
    assert partition is not None
    if changes_leaders and world.random.random() < 0.2 and partition.prepare_hand_over():
        cluster.move(slot, choose(list(cluster.brokers)))


def run(
    seed: int, *, are_workers: bool, pairs: int = 1, steps: int = 30, changes_leaders: bool = False
) -> int:
    """Raises AssertionError if a promise is broken. Returns how many connections have moved."""
    world = MoveSimulation(seed, reuse_port=are_workers)
    names, agents = list(world.managers), []
    addresses = [
        world.cluster.address_at(names[number % len(names)], f"agent{number}.box")
        for number in range(2 * pairs)
    ]
    for number, own in enumerate(addresses):
        client = Client(
            world,
            names[(number + world.random.choice((1, 2))) % len(names)],
            follows=not are_workers,
        )
        assert client.call("MAILBOX.CREATE", {"name": own})["error"] == ""
        agents.append(Agent(client, own, addresses[number ^ 1], has_window=bool(number % 2)))
    for agent in agents:
        agent.start()
    for _ in range(steps):
        _disturb(world, changes_leaders=changes_leaders)
    for agent in agents:
        agent.is_sending = False
    world.advance(3)  # less than any lease: a message that was lost on its way is still missing
    for number, agent in enumerate(agents):
        assert agent.received == list(range(agents[number ^ 1].sent)), (
            f"seed {seed}: {agent.own} has got {agent.received}"
        )
        assert len(agent.client.unanswered) == 1, f"seed {seed}: only the FETCH may wait"
    moved = world.moved
    world.close()
    return moved


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    moved = 0
    for seed in range(options.seed, options.seed + options.runs):
        moved += run(
            seed, are_workers=bool(seed % 2), pairs=2, steps=40, changes_leaders=seed % 4 > 1
        )
    sys.stdout.write(f"{options.runs} runs, {moved} connections moved\n")


if __name__ == "__main__":
    main()
