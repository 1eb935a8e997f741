"""MQTT on mq9 and on mosquitto in the same run: one publisher and one subscriber, with MQTT 3.1.1.

    python -m bench.mqtt [--seconds 1] [--rounds 3] [-k persistent]
    python -m bench.mqtt --sessions 10000

At most 100 messages are on their way, so no server drops one. Printed are medians: messages per second that arrive, processor
time of the server for each, and the time for one message that is alone. mq9 confirms a stored message after an fsync.
mosquitto has it only in memory. Without mosquitto (Debian: mosquitto), only mq9 is measured.

With `--sessions`, it measures many persistent sessions: a publication that a tenth of them match, and the processor time from
a start after `kill -9` until all have connected again. Each has a retained will, subscribes, and publishes a retained state.
"""

import argparse
import os
import resource
import select
import signal
import socket
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import mq9
from bench.broker import cpu_s
from bench.hardware import print_hardware
from tests.support import mosquitto
from tests.support.server import HOST, ServerProcess

WINDOW: Final = 100
PAYLOAD: Final = b"x" * 256
SILENCE_S: Final = 30.0  # after this time without a packet, the measurement fails
CONNECT, CONNACK, PUBLISH, PUBACK, PUBREC, PUBREL, PUBCOMP, SUBSCRIBE, SUBACK = range(1, 10)
# PUBREL and PUBCOMP, without their packet id
ANSWERS: Final = {PUBREC: b"\x62\x02", PUBREL: b"\x70\x02"}


class Case(NamedTuple):
    """What one line of the table measures."""

    title: str
    qos: int
    is_persistent: bool = False
    retain: bool = False
    is_mailbox: bool = False


class Result(NamedTuple):
    """The figures of one case on one server."""

    per_s: float
    cpu_us: float
    delay_ms: float


CASES: Final = (
    Case("QoS 0", 0),
    Case("QoS 1, clean session", 1),
    Case("QoS 1, retained", 1, retain=True),
    Case("QoS 1, persistent session", 1, is_persistent=True),
    Case("QoS 2, persistent session", 2, is_persistent=True),
    Case("QoS 1, mailbox", 1, is_persistent=True, is_mailbox=True),
)


def _text(text: str) -> bytes:
    return len(text).to_bytes(2) + text.encode()


def _packet(kind: int, flags: int, body: bytes) -> bytes:
    """A packet with less than 16,384 bytes."""
    size = len(body)
    return (
        bytes([kind << 4 | flags, *([size] if size < 128 else [size & 127 | 128, size >> 7])])
        + body
    )


class Client:
    """Counts the packets that it gets, and acknowledges them. paho would need more processor time than the servers."""

    def __init__(
        self, port: int, name: str, *, is_persistent: bool, will: bytes = b"", then: bytes = b""
    ) -> None:
        """`then`: packets that follow the CONNECT; with them, the caller waits for the replies."""
        self.socket = socket.create_connection((HOST, port), SILENCE_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.counts = [0] * 16  # by kind of packet
        self._rest = b""
        flags = (0 if is_persistent else 2) | (0x2C if will else 0)
        self.socket.sendall(
            _packet(CONNECT, 0, _text("MQTT") + bytes([4, flags, 0, 0]) + _text(name) + will) + then
        )
        if not then:
            self.ask(b"", CONNACK)

    def ask(self, packet: bytes, answer: int, count: int = 1) -> None:
        """Send a packet, and wait until so many packets of this kind have arrived."""
        self.socket.sendall(packet)
        while self.counts[answer] < count:
            self.read()

    def read(self) -> None:
        """Process what has arrived."""
        chunk = self.socket.recv(1 << 18)
        if not chunk:
            raise ConnectionError("the server has closed the connection")
        data, at, answers = self._rest + chunk, 0, []
        while at + 4 <= len(data):  # the servers send no shorter packet
            first, low, high = data[at : at + 3]
            start, size = (at + 2, low) if low < 128 else (at + 3, low - 128 + (high << 7))
            if start + size > len(data):
                break
            at, kind = start + size, first >> 4
            self.counts[kind] += 1
            if kind == PUBLISH and first & 6:
                number = start + 2 + data[start + 1]
                answers.append(
                    (b"\x40\x02" if first & 2 else b"\x50\x02") + data[number : number + 2]
                )
            elif kind in ANSWERS:
                answers.append(ANSWERS[kind] + data[start : start + 2])
        self._rest = data[at:]
        if answers:
            self.socket.sendall(b"".join(answers))

    def close(self) -> None:
        self.socket.close()


def _transfer(
    publisher: Client, subscriber: Client, packets: list[bytes], window: int, seconds: float
) -> float:
    """Publish for this time, and wait until everything has arrived and is confirmed. Returns messages per second."""
    qos = packets[0][0] >> 1 & 3
    confirmed = (
        (subscriber.counts, PUBLISH)
        if qos == 0
        else (publisher.counts, PUBACK if qos == 1 else PUBCOMP)
    )
    clients = {each.socket: each for each in (publisher, subscriber)}
    sent = before = subscriber.counts[PUBLISH]
    began_s = time.perf_counter()
    while True:
        done = min(subscriber.counts[PUBLISH], confirmed[0][confirmed[1]])
        elapsed_s = time.perf_counter() - began_s
        if elapsed_s < seconds and sent < done + window:
            publisher.socket.sendall(
                b"".join(packets[number % len(packets)] for number in range(sent, done + window))
            )
            sent = done + window
        if done >= sent:
            return (sent - before) / elapsed_s
        readable = select.select(list(clients), [], [], SILENCE_S)[0]
        if not readable:
            raise TimeoutError(f"{sent - done} messages have not arrived, or are not confirmed")
        for each in readable:
            clients[each].read()


def measure(port: int, pid: int, case: Case, name: str, seconds: float) -> Result:
    """One case on one server. `name` is new, and names the topic or the mailbox."""
    topic = _text(f"$mq9/{name}" if case.is_mailbox else f"bench/{name}")
    numbers = [number.to_bytes(2) if case.qos else b"" for number in range(1, 10 * WINDOW)]
    packets = [
        _packet(PUBLISH, case.qos << 1 | case.retain, topic + number + PAYLOAD)
        for number in numbers
    ]
    with (
        closing(Client(port, f"to-{name}", is_persistent=case.is_persistent)) as subscriber,
        closing(Client(port, f"from-{name}", is_persistent=case.is_persistent)) as publisher,
    ):
        subscriber.ask(_packet(SUBSCRIBE, 2, b"\0\1" + topic + bytes([case.qos])), SUBACK)
        delay_ms = 1000 / _transfer(publisher, subscriber, packets, 1, seconds / 5)
        before, before_s = subscriber.counts[PUBLISH], cpu_s(pid)
        per_s = _transfer(publisher, subscriber, packets, WINDOW, seconds)
        return Result(
            per_s, 1e6 * (cpu_s(pid) - before_s) / (subscriber.counts[PUBLISH] - before), delay_ms
        )


def _fleet(stack: ExitStack, port: int, count: int) -> list[Client]:
    """Connect the devices, WINDOW at a time."""
    devices: list[Client] = []
    for first in range(0, count, WINDOW):
        for number in range(first, min(first + WINDOW, count)):
            state, filters = (
                _text(f"state/{number}"),
                _text(f"to/{number}/#") + b"\1" + _text(f"all/{number % 10}") + b"\1",
            )
            then = _packet(SUBSCRIBE, 2, b"\0\1" + filters) + _packet(
                PUBLISH, 3, state + b"\0\2online"
            )
            device = Client(
                port,
                f"device{number}",
                is_persistent=True,
                will=state + _text("offline"),
                then=then,
            )
            devices.append(stack.enter_context(closing(device)))
        for device in devices[first:]:
            device.ask(b"", PUBACK)
    return devices


def _broadcast_ms(port: int, pid: int, receivers: list[Client], count: int) -> float:
    """The processor time for a publication that a tenth of the fleet matches."""
    with closing(Client(port, "office", is_persistent=False)) as office:
        before_s = cpu_s(pid)
        for number in range(1, count + 1):
            office.ask(_packet(PUBLISH, 2, _text("all/0") + b"\0\1" + PAYLOAD), PUBACK, number)
            for device in receivers:
                device.ask(b"", PUBLISH, number)
        return 1000 * (cpu_s(pid) - before_s) / count


def measure_fleet(
    title: str, start: Callable[[], ServerProcess | mosquitto.Mosquitto], count: int
) -> None:
    """Print the figures of one server."""
    with ExitStack() as stack:
        stack.callback((server := start()).stop)
        online_ms = _broadcast_ms(
            server.mqtt_port, server.pid, _fleet(stack, server.mqtt_port, count)[::10], 10
        )
        time.sleep(2)  # mosquitto saves its sessions once a second
        os.kill(server.pid, signal.SIGKILL)
    with ExitStack() as stack:
        stack.callback((server := start()).stop)
        devices = _fleet(stack, server.mqtt_port, count)
        crash_s = cpu_s(server.pid)
        for device in devices[::10]:
            device.socket.sendall(b"\xe0\0")  # DISCONNECT
        # the server closes the connections meanwhile
        _broadcast_ms(server.mqtt_port, server.pid, [], 5)
        offline_ms = _broadcast_ms(server.mqtt_port, server.pid, [], 100)
        os.kill(server.pid, signal.SIGKILL)
    print(
        f"{title:10}publication: {offline_ms:.1f} ms offline, {online_ms:.1f} ms delivered; after the crash: {crash_s:.1f} s"
    )


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=1.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("-k", dest="text", default="", help="only the cases with this text")
    parser.add_argument("--sessions", type=int, default=0, help="measure a fleet of this size")
    options = parser.parse_args()
    print_hardware()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        if options.sessions:
            resource.setrlimit(
                resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2
            )
            measure_fleet(
                "mq9",
                lambda: ServerProcess(directory, mqtt_port=0, embedding="none").start(),
                options.sessions,
            )
            if mosquitto.binary() is not None:
                lines = (
                    "persistence true",
                    f"persistence_location {directory}/",
                    "autosave_interval 1",
                    "set_tcp_nodelay true",
                )
                measure_fleet(
                    "mosquitto",
                    lambda: mosquitto.Mosquitto(directory, *lines).start(),
                    options.sessions,
                )
            return
        broker = ServerProcess(directory, mqtt_port=0, embedding="none").start()
        stack.callback(broker.stop)
        agent = stack.enter_context(mq9.connect_sync(broker.url))
        servers = {"mq9": (broker.mqtt_port, broker.pid)}
        if mosquitto.binary() is not None:
            reference = mosquitto.Mosquitto(
                directory, "set_tcp_nodelay true", f"max_inflight_messages {WINDOW}"
            ).start()
            stack.callback(reference.stop)
            servers["mosquitto"] = (reference.mqtt_port, reference.pid)
        print(f"{'':28}{'server':10}{'messages/s':>12}{'µs of CPU':>12}{'delay, ms':>12}")
        for number, case in enumerate(each for each in CASES if options.text in each.title):
            results: dict[str, list[Result]] = {
                server: [] for server in (["mq9"] if case.is_mailbox else servers)
            }
            for name in (f"case{number}.{each}" for each in range(options.rounds)):
                agent.mailbox_create(name)
                for server, found in results.items():
                    found.append(measure(*servers[server], case, name, options.seconds))
            for server, found in results.items():
                per_s, cpu_us, delay_ms = map(median, zip(*found, strict=True))
                print(
                    f"{case.title:28}{server:10}{per_s:12,.0f}{cpu_us:12.1f}{delay_ms:12.2f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
