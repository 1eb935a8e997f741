"""Confirmed, persistent AMQP messages on mq9 and in the quorum queues of RabbitMQ, in the same run.

    python -m bench.amqp [--nodes 1 3] [--seconds 0.8] [--rounds 3] [--only SYSTEM] [-k consumer]

Each node has one publisher, so the place of the leader favours neither system. A publisher has the given number of unconfirmed
messages of 256 bytes. With three nodes, each queue has three replicas. The systems alternate, and have their default settings.
Printed are medians: messages per second, and the processor time of all servers and of the client for each message.
"""

import argparse
import select
import socket
import struct
import time
from contextlib import ExitStack, closing
from statistics import median
from typing import Any, Final, NamedTuple

from pamqp import frame
from pamqp.body import ContentBody
from pamqp.commands import Basic, Channel, Confirm, Connection, Exchange, Queue
from pamqp.header import ContentHeader

from bench.amqp_servers import SYSTEMS, Servers, started
from bench.broker import LoadFailed
from bench.hardware import print_hardware
from bench.systems import HOST, used_s
from tests.support import rabbitmq

PAYLOAD: Final = b"x" * 256
SILENCE_S: Final = 30.0  # after this time without a frame, the measurement fails
PREFETCH: Final = 1000
METHOD: Final = 1
START: Final = struct.Struct(">BxxII")  # the type and size of a frame, and the method if it has one
CONFIRM: Final = struct.Struct(">Q?")


class Case(NamedTuple):
    """What one line of the table measures."""

    title: str
    window: int
    queues: int = 1
    has_consumer: bool = False


CASES: Final = (
    Case("1 unconfirmed", 1),
    Case("100 unconfirmed", 100),
    Case("1,000 unconfirmed", 1000),
    Case("100, with a consumer", 100, has_consumer=True),
    Case("100, fanout to 3 queues", 100, queues=3),
)


class Client:
    """One channel that counts confirms, and acknowledges deliveries. pika would need more processor time than the servers."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection((HOST, port), SILENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.sent = self.received = 0
        self.unconfirmed: set[int] = set()
        self._confirmed_to = 0
        self._rest = b""
        self._replies: list[Any] = []
        self.socket.sendall(b"AMQP\0\0\x09\x01")
        self._reply()
        tune = self.ask(Connection.StartOk(response="\0guest\0guest"), 0)
        self.socket.sendall(
            frame.marshal(Connection.TuneOk(tune.channel_max, tune.frame_max, 0), 0)
        )
        self.ask(Connection.Open(), 0)
        self.ask(Channel.Open())
        self.ask(Confirm.Select())

    def ask(self, method: Any, channel: int = 1) -> Any:
        """Send a method, and return the reply."""
        self.socket.sendall(frame.marshal(method, channel))
        return self._reply()

    def _reply(self) -> Any:
        while not self._replies:
            self.read()
        return self._replies.pop()

    def fill(self, message: bytes, window: int) -> None:
        """Publish until so many messages are unconfirmed."""
        if count := window - len(self.unconfirmed):
            self.socket.sendall(message * count)
            self.unconfirmed.update(range(self.sent + 1, self.sent + 1 + count))
            self.sent += count

    def read(self) -> None:
        """Process what has arrived."""
        chunk = self.socket.recv(1 << 18)
        if not chunk:
            raise LoadFailed("the server has closed the connection")
        data, at, before = self._rest + chunk, 0, self.received
        while at + START.size <= len(data):
            kind, size, method = START.unpack_from(data, at)
            if (end := at + size + 8) > len(data):
                break
            if kind == METHOD:
                self._on_method(method, data[at:end])
            at = end
        self._rest = data[at:]
        if self.received > before:
            self.socket.sendall(frame.marshal(Basic.Ack(self.received, multiple=True), 1))

    def _on_method(self, method: int, data: bytes) -> None:
        if method == Basic.Deliver.index:
            self.received += 1
        elif method == Basic.Ack.index:
            tag, is_multiple = CONFIRM.unpack_from(data, START.size)
            self.unconfirmed.discard(tag)
            if is_multiple:
                self.unconfirmed.difference_update(range(self._confirmed_to, tag))
                self._confirmed_to = tag
        elif method in (Basic.Nack.index, Channel.Close.index, Connection.Close.index):
            raise LoadFailed(f"the server refuses: {data!r}")
        else:
            self._replies.append(frame.unmarshal(data)[2])

    def close(self) -> None:
        self.socket.close()


def _transfer(
    publishers: list[Client], consumer: Client, case: Case, message: bytes, seconds: float
) -> int:
    """Publish for this time, and wait until everything is confirmed and has arrived. Returns the number of messages."""
    clients = {each.socket: each for each in (*publishers, consumer)}
    until_s = time.perf_counter() + seconds
    while True:
        if time.perf_counter() < until_s:
            for publisher in publishers:
                publisher.fill(message, case.window)
        sent = sum(each.sent for each in publishers)
        if not any(each.unconfirmed for each in publishers) and (
            not case.has_consumer or consumer.received >= sent
        ):
            return sent
        readable = select.select(list(clients), [], [], SILENCE_S)[0]
        if not readable:
            raise LoadFailed(f"{case.title}: messages are not confirmed, or have not arrived")
        for each in readable:
            clients[each].read()


def measure(servers: Servers, case: Case, name: str, seconds: float) -> tuple[float, float, float]:
    """The figures of one line. `name` is new, and names the exchange and the queues."""
    with ExitStack() as stack:
        owner, *publishers = (
            stack.enter_context(closing(Client(port)))
            for port in (servers.ports[0], *servers.ports)
        )
        queues = [f"{name}.{number}" for number in range(case.queues)]
        owner.ask(Exchange.Declare(exchange=name, exchange_type="fanout", durable=True))
        for queue in queues:
            owner.ask(
                Queue.Declare(queue=queue, durable=True, arguments={"x-queue-type": "quorum"})
            )
            owner.ask(Queue.Bind(queue=queue, exchange=name))
        if case.has_consumer:
            owner.ask(Basic.Qos(prefetch_count=PREFETCH))
            owner.ask(Basic.Consume(queue=queues[0]))
        publish = Basic.Publish(exchange=name if case.queues > 1 else "", routing_key=queues[0])
        parts = (
            publish,
            ContentHeader(0, len(PAYLOAD), Basic.Properties(delivery_mode=2)),
            ContentBody(PAYLOAD),
        )
        message = b"".join(frame.marshal(part, 1) for part in parts)
        warm = _transfer(publishers, owner, case, message, seconds / 5)
        before = time.perf_counter(), used_s(servers.pids), time.process_time()
        sent = _transfer(publishers, owner, case, message, seconds)
        after = time.perf_counter(), used_s(servers.pids), time.process_time()
        for queue in queues:
            stored = owner.ask(Queue.Delete(queue=queue)).message_count
            if (found := owner.received if case.has_consumer else stored) != sent:
                raise LoadFailed(
                    f"{case.title}: {sent} messages are confirmed, but the queue had {found}"
                )
    elapsed_s, servers_s, client_s = (
        (end - start) / (sent - warm) for start, end in zip(before, after, strict=True)
    )
    return 1 / elapsed_s, 1e6 * servers_s, 1e6 * client_s


def _compare(running: dict[str, Servers], options: argparse.Namespace) -> None:
    for number, case in enumerate(each for each in CASES if options.text in each.title):
        rounds = [
            {
                system: measure(servers, case, f"case{number}.{round_number}", options.seconds)
                for system, servers in running.items()
            }
            for round_number in range(options.rounds)
        ]
        for system in running:
            per_s, servers_us, client_us = map(
                median, zip(*(each[system] for each in rounds), strict=True)
            )
            print(
                f"{case.title:26}{system:10}{per_s:12,.0f}{servers_us:13.1f}{client_us:12.1f}",
                flush=True,
            )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, nargs="+", choices=(1, 3), default=[1, 3])
    parser.add_argument("--seconds", type=float, default=0.8, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=SYSTEMS)
    parser.add_argument("-k", dest="text", default="", help="only the cases with this text")
    options = parser.parse_args()
    print_hardware()
    systems = [options.only] if options.only else SYSTEMS
    if "rabbitmq" in systems and not rabbitmq.BINARY.exists():
        parser.error(f"{rabbitmq.MISSING}; or use --only mq9")
    for count in options.nodes:
        print(
            f"{f'nodes: {count}':36}{'messages/s':>12}{'servers, µs':>13}{'client, µs':>12}",
            flush=True,
        )
        with ExitStack() as stack:
            _compare(
                {system: stack.enter_context(started(system, count)) for system in systems}, options
            )


if __name__ == "__main__":
    main()
