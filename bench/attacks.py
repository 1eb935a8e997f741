"""How long other clients wait while one program attacks the broker.

    python -m bench.attacks [--seconds 3] [--only WORD] [--code DIRECTORY]

The attacks are those of `tests` that protect clients from each other, but here the broker and the attacker are processes
with the whole machine. Meanwhile another user logs in, sends, fetches and searches, again and again. The table shows its longest
time for each, in milliseconds, and `inf` if the broker did not serve it. The last columns need a place in what all clients share:
a wait with a new group in a mailbox of both users and room in memory, and a place in a group of Kafka clients. In the first line
there is no attack: it shows what the machine and its disk contribute. On Linux, the times do not include waiting for a processor
that other programs use.

DIRECTORY is a checkout of another commit, whose broker is attacked instead.
"""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import random
import socket
import ssl
import tempfile
import time
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count, cycle
from math import inf
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final, NamedTuple

from broker_node.protocols.kafka.messages import GroupProtocol, JoinGroupRequest, SaslAuthenticateRequest, SaslHandshakeRequest
from mq9.access.passwords import hash_password
from tests.protocols.kafka.raw import RawKafka
from tests.support.certificates import Authority
from tests.support.raw import TIMEOUT_S, Closed, RawClient
from tests.support.server import COMMAND, HOST, ServerProcess

USERS: Final = 50  # the measuring client logs in with each of them; the first login takes longer, because of the password
PASSWORD: Final = "correct horse"  # noqa: S105  # of all users
FILES_MAX: Final = 188  # open files of a broker that is attacked with connections: it accepts 60 clients
MANY: Final = 20_000  # messages in the mailbox `many`
LARGE: Final = 200  # messages of 500 kB in the mailbox `large`
AGENTS: Final = 1000
PAUSE_S: Final = 0.005  # between two measurements
OPERATIONS: Final = ("login", "SEND", "FETCH", "DISCOVER", "share", "Kafka")
MEMORY_BYTES: Final = 512 * 1024 * 1024  # of a broker whose memory is attacked

WORDS: Final = " ".join("".join(random.Random(number).choices("abcdefghijklmnop", k=8)) for number in range(8000))
TEXTS: Final = (WORDS, "weather for sailors. " * 4000, "aB" * 40_000, "天気" * 40_000, "a,b;c." * 12_000, "\n" * 80_000)


class Target(NamedTuple):
    """The broker that is attacked."""

    port: int
    monitor_url: str
    websocket_port: int
    kafka_address: str
    certificate: str = ""  # of the authority, if clients need TLS

    def login(self, number: int = 0, *, timeout_s: float = TIMEOUT_S) -> RawClient:
        client = RawClient(HOST, self.port, timeout_s=timeout_s)
        if self.certificate:
            client.start_tls(ssl.create_default_context(cafile=self.certificate), HOST)
        client.connect(user=f"user{number}", **{"pass": PASSWORD})
        return client

    def login_to_kafka(self, number: int) -> RawKafka:
        client = RawKafka(self.kafka_address)
        client.send(SaslHandshakeRequest("PLAIN"), 1)
        client.receive()
        client.send(SaslAuthenticateRequest(f"\0user{number}\0{PASSWORD}".encode()), 0)
        if client.receive()[:2] != b"\0\0":
            raise Closed(b"")
        return client


Attack = Callable[[Target], Iterator[None]]  # attacks until the caller stops


def request(command: str, body: object = b"") -> bytes:
    """A request whose reply goes to `r.x`."""
    payload = body if isinstance(body, bytes) else json.dumps(body, ensure_ascii=False).encode()
    return b"PUB $mq9.AI.%b r.x %d\r\n%b\r\n" % (command.encode(), len(payload), payload)


def repeat(*frames: bytes) -> Attack:
    """Send these frames, read the replies, and begin again."""

    def attack(target: Target) -> Iterator[None]:
        client = target.login()
        client.sub(b"r.*")
        for frame in cycle(frames):
            client.send(frame)
            client.flush()
            yield

    return attack


def together(*attacks: Attack) -> Attack:
    """Several attacks at the same time."""

    def attack(target: Target) -> Iterator[None]:
        running = [each(target) for each in attacks]
        with ThreadPoolExecutor(len(running)) as threads:
            while True:
                yield from threads.map(next, running)

    return attack


def blank_headers(target: Target) -> Iterator[None]:
    """Fetch messages whose headers consist of blank lines."""
    client = target.login()
    for _ in range(10):
        client.pub(b"$mq9.AI.MSG.SEND.small", b"x", header=b"NATS/1.0\r\n" + b"\r\n" * 8000)
    return repeat(request("MSG.FETCH.small", {"deliver": "earliest"}) * 10)(target)


def own_subscriptions(target: Target) -> Iterator[None]:
    """Publish small messages to hundreds of own subscriptions."""
    client = target.login()
    for _ in range(995):
        client.sub(b"flood")
    while True:
        client.send(b"PUB flood 0\r\n\r\n" * 100)
        client.flush()
        yield


def fetches_without_match(mailbox: str, wait_ms: int) -> Attack:
    """Ten FETCH requests for a tag that no message has, and SENDs to the same mailbox."""

    def attack(target: Target) -> Iterator[None]:
        client = target.login()
        client.sub(b"r.*")
        body = {"deliver": "earliest", "tags": ["none"], "config": {"max_wait_ms": wait_ms}}
        bodies = [body if number % 2 else {**body, "group_name": f"g{number}"} for number in range(10)]
        fetches = b"".join(request(f"MSG.FETCH.{mailbox}", each) for each in bodies)
        client.send(fetches)
        while True:
            client.send((b"" if wait_ms else fetches) + request(f"MSG.SEND.{mailbox}", b"x") * 100)
            client.flush()
            yield

    return attack


def monitoring_pages(target: Target) -> Iterator[None]:
    """Load the largest pages, with thousands of subscriptions."""
    clients = [target.login() for _ in range(20)]
    for client in clients:
        client.send(b"".join(b"SUB s.%d %d\r\n" % (number, number) for number in range(990)))
        client.flush()
    while True:
        for page in ("connz?subs=1", "subsz?subs=1", "mailz"):
            with urllib.request.urlopen(f"{target.monitor_url}/{page}") as reply:  # noqa: S310  # a local broker
                reply.read()
        yield


def unread_replies(target: Target) -> Iterator[None]:
    """Request large replies, and read none of them."""
    clients = [target.login() for _ in range(10)]
    for client in clients:
        client.sub(b"r.*")
        client.socket.settimeout(0.01)
    while True:
        for client in clients:
            with suppress(OSError):
                client.send(request("MSG.FETCH.many", {"deliver": "earliest", "config": {"num_msgs": 1000}}) * 10)
        yield


def guessed_passwords(target: Target) -> Iterator[None]:
    """100 clients guess the password of a user. They connect again when the broker rejects them, or after a second."""
    numbers = count()

    def guess() -> None:
        with suppress(OSError, Closed), closing(RawClient(HOST, target.port, timeout_s=1)) as client:
            client.connect(user="user0", **{"pass": f"guess {next(numbers)}"})

    with ThreadPoolExecutor(100) as threads:
        while True:
            for done in [threads.submit(guess) for _ in range(100)]:
                done.result()
            yield


def guessed_password(target: Target) -> Iterator[None]:
    """20 clients guess the password of the user that logs in next, from its address."""
    numbers = count()

    def guess() -> None:
        with suppress(OSError, Closed), closing(RawClient(HOST, target.port, timeout_s=1)) as client:
            client.connect(user="user2", **{"pass": f"guess {next(numbers)}"})

    with ThreadPoolExecutor(20) as threads:
        running = [threads.submit(guess) for _ in range(20)]
        time.sleep(1)
        while True:
            yield
            time.sleep(0.01)
            running = [threads.submit(guess) if each.done() else each for each in running]


def small_lists(lists: int) -> Attack:
    """Register agents that contain many empty lists."""
    return repeat(request("AGENT.REGISTER", b'{"name":"lists","tools":[' + b"[]," * lists + b"[]]}"))


def all_places(target: Target) -> Iterator[None]:
    """Use up the groups and waits of a mailbox, all waits of the broker, and the memory for mailboxes."""
    clients = [target.login(timeout_s=60) for _ in range(101)]
    wait = {"config": {"max_wait_ms": 60_000, "hold": True}}
    for client in clients:
        client.sub(b"r.*")
    clients[0].send(b"".join(request("MSG.FETCH.own", {**wait, "group_name": f"g{number}"}) for number in range(1000)))
    clients[0].send(request("MAILBOX.CREATE", {"name": "memory", "storage": "memory"}))
    for number, client in enumerate(clients[1:]):
        client.send(request(f"MSG.FETCH.box{number}", wait) * 1000)
    for client in clients:
        client.flush()
    large = request("MSG.SEND.memory", b"x" * 1_000_000) * 10
    for _ in range(2 * MEMORY_BYTES // len(large)):
        clients[0].send(large)
        clients[0].flush()
    while True:
        yield
        clients[0].send(large)
        clients[0].flush()


def kafka_groups(target: Target) -> Iterator[None]:
    """Join groups of Kafka clients with 4,096 members, whose sessions last for half an hour."""
    for number in range(512):
        with target.login_to_kafka(0) as client:
            for member in range(8):
                client.send(_join(f"g{number}.{member}", 1_800_000), 2)
                client.receive()
    yield from no_attack(target)


def _join(group: str, session_ms: int) -> JoinGroupRequest:
    return JoinGroupRequest(group, session_ms, session_ms, "", None, "consumer", [GroupProtocol("range", b"")])


def many_connections(target: Target) -> Iterator[None]:
    """100 connections send at the same time, each as much as the broker processes in one turn."""
    clients = [target.login() for _ in range(100)]
    for client in clients:
        client.sub(b"r.*")
    fetches = request("MSG.FETCH.many", {"deliver": "earliest", "config": {"num_msgs": 1000}}) * 3
    while True:
        for client in clients:
            client.send(fetches)
        for client in clients:
            client.flush()
        yield


def silent_connections(port: Callable[[Target], int]) -> Attack:
    """300 connections that send nothing. Then a new one replaces the oldest one, 200 times a second."""

    def attack(target: Target) -> Iterator[None]:
        silent: deque[socket.socket] = deque()
        while True:
            silent.append(socket.create_connection((HOST, port(target))))
            if len(silent) > 300:
                silent.popleft().close()
                time.sleep(0.005)
                yield

    return attack


def no_attack(_: Target) -> Iterator[None]:
    """Wait."""
    while True:
        time.sleep(0.1)
        yield


def _texts(command: str, field: str, chars: int, **fields: object) -> list[bytes]:
    return [request(command, {field: text[:chars], "name": f"agent{number}", **fields}) for number, text in enumerate(TEXTS)]


SHORT: Final = [request("AGENT.DISCOVER", {field: text[:8000]}) for field in ("text", "semantic") for text in TEXTS]
LONG: Final = [request("AGENT.DISCOVER", {field: text[:64_000]}) for field in ("text", "semantic") for text in TEXTS]
REGISTER: Final = [
    request(
        "AGENT.REGISTER", {"name": f"agent{number}", "description": text[:66_000], "tools": [{"description": text[:8000]}] * 7}
    )
    for number, text in enumerate(TEXTS)
]
PAGE: Final = {"text": "weather", "limit": 1000}


def empty_frames(target: Target) -> Iterator[None]:
    """Send thousands of WebSocket frames without content, before any login."""
    while True:
        with socket.create_connection((HOST, target.websocket_port), TIMEOUT_S) as client, suppress(OSError):
            client.sendall(
                b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
            )
            client.recv(65_536)
            client.sendall(b"\x89\x80\0\0\0\0" * 40_000)
            received = 0
            while received < 80_000 and (part := client.recv(65_536)):  # the pongs, unless the broker closes the connection
                received += len(part)
        yield


ATTACKS: Final[dict[str, Attack]] = {
    "no attack": no_attack,
    "DISCOVER, texts of 8 kB": repeat(*SHORT),
    "REGISTER, texts of 66 kB": repeat(*REGISTER),
    "REGISTER and DISCOVER, long texts": together(repeat(*REGISTER), repeat(*LONG)),
    "DISCOVER, page 1,000,000": repeat(request("AGENT.DISCOVER", {**PAGE, "page": 1_000_000}) * 100),
    "DISCOVER, last page": repeat(request("AGENT.DISCOVER", {**PAGE, "page": 10}) * 100),
    "FETCH of blank header lines": blank_headers,
    "messages to 995 own subscriptions": own_subscriptions,
    "300 x MAILBOX.LS": repeat(request("MAILBOX.LS") * 300),
    "FETCH without a match, waiting": fetches_without_match("many", 60_000),
    "FETCH without a match": fetches_without_match("many", 0),
    "FETCH without a match, large messages": fetches_without_match("large", 0),
    "CREATE without end": repeat(request("MAILBOX.CREATE", {}) * 500),
    "monitoring pages": monitoring_pages,
    "replies that nobody reads": unread_replies,
    "empty WebSocket frames": empty_frames,
    "100 connections at the same time": many_connections,
    "100 clients guess passwords": guessed_passwords,
    "20 clients guess one password": guessed_password,
    "REGISTER, 300,000 small lists": small_lists(300_000),
    "REGISTER, 19,000 small lists": small_lists(19_000),
    "all groups, waits and memory": all_places,
    "4,096 members of Kafka groups": kafka_groups,
    "300 silent connections": silent_connections(lambda target: target.port),
    "300 silent TLS handshakes": silent_connections(lambda target: target.websocket_port),
}


def run_attack(name: str, target: Target, seconds: float, has_begun: Event) -> None:
    """The process of the attacker."""
    end_s = inf
    for _ in ATTACKS[name](target):
        if not has_begun.is_set():
            has_begun.set()
            end_s = time.monotonic() + seconds
        if time.monotonic() >= end_s:
            return


def measure(name: str, directory: Path, access: str, seconds: float, code: str) -> dict[str, float]:
    """The longest times of another client during an attack, in ms. `inf`: the broker did not serve it."""
    (directory / "access").write_text(access)
    settings: dict[str, Any] = {"access_file": str(directory / "access"), "ws_port": 0, "monitor_port": 0, "kafka_port": 0}
    command, certificate = COMMAND, ""
    if code:
        settings["environment"] = {"PYTHONPATH": code}
        command = [COMMAND[0], "-P", *COMMAND[1:]]
    if "memory" in name:
        settings["max_memory"] = MEMORY_BYTES
    if "silent" in name:
        command = ["sh", "-c", f'ulimit -n {FILES_MAX}; exec "$@"', "sh", *command]
    if "TLS" in name:
        authority = Authority(directory)
        pair = authority.issue("broker")
        settings |= {"tls_cert": str(pair.cert), "tls_key": str(pair.key)}
        certificate = str(authority.cert)
    server = ServerProcess(directory, command=command, **settings).start()
    try:
        websocket_port = int((server.websocket_url or "").rpartition(":")[2])
        target = Target(server.port, server.monitor_url, websocket_port, server.kafka_address, certificate)
        _prepare(target)
        processes = multiprocessing.get_context("spawn")
        has_begun = processes.Event()
        attacker = processes.Process(target=run_attack, args=(name, target, seconds, has_begun))
        attacker.start()
        while not has_begun.wait(0.1) and attacker.is_alive():
            pass
        longest = _longest_times(target, attacker, server.pid)
        if attacker.exitcode:
            raise SystemExit(f"the attacker failed: {name}")
        return longest
    finally:
        server.stop()


def _prepare(target: Target) -> None:
    """Create what the attackers read: mailboxes with and without messages, and agents."""
    with closing(target.login(1, timeout_s=60)) as client:
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "mine", "storage": "memory"})
        for name in ("many", "large", "small", "own"):
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name, "public": True})
        client.send(b"".join(request("MAILBOX.CREATE", {"name": f"box{number}", "public": True}) for number in range(1000)))
        client.send(request("MSG.SEND.many", b"x" * 256) * MANY)
        client.send(request("MSG.SEND.large", b"x" * 500_000) * LARGE)
        agents = [{"name": f"weather{number}", "description": "weather forecasts"} for number in range(AGENTS)]
        client.send(b"".join(request("AGENT.REGISTER", agent) for agent in agents))
        client.call(b"$mq9.AI.AGENT.REGISTER", agents[-1])  # the reply comes when all of them are searchable


def _wait_ms(pid: int) -> float:
    """How long the first thread of a process has waited for a processor."""
    try:
        return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[1]) / 1e6
    except OSError:
        return 0.0


def _longest_times(target: Target, attacker: multiprocessing.process.BaseProcess, pid: int) -> dict[str, float]:
    """`pid`: of the broker."""
    longest = dict.fromkeys(OPERATIONS, 0.0)
    client = target.login(1)
    body = {"deliver": "earliest", "config": {"num_msgs": 1}}

    def call(command: str, body: object) -> None:
        if client.call(b"$mq9.AI." + command.encode(), body).get("error"):
            raise Closed(b"")

    def share(number: int) -> None:
        call("MSG.SEND.mine", b"x" * 1000)
        call("MSG.FETCH.own", {"group_name": f"user1.{number % 9}", "deliver": "latest", "config": {"max_wait_ms": 1}})

    def join(number: int) -> None:
        with target.login_to_kafka(1) as kafka:
            kafka.send(_join(f"mine{number % 99}", 1000), 2)
            if kafka.receive()[4:6] != b"\0\0":  # after the time for which the client was throttled
                raise Closed(b"")

    operations: tuple[Callable[[int], object], ...] = (
        lambda number: target.login(2 + number % (USERS - 2)).close(),
        lambda _: call("MSG.SEND.own", b"x" * 256),
        lambda _: call("MSG.FETCH.own", body),
        lambda _: call("AGENT.DISCOVER", {"text": "weather", "limit": 1}),
        share,
        join,
    )
    for number in count():
        for name, operation in zip(OPERATIONS, operations, strict=True):
            start_ms = 1000 * time.perf_counter() - _wait_ms(pid) - _wait_ms(os.getpid())
            try:
                operation(number)
            except (OSError, Closed):
                longest[name] = inf
            end_ms = 1000 * time.perf_counter() - _wait_ms(pid) - _wait_ms(os.getpid())
            longest[name] = max(longest[name], end_ms - start_ms)
            time.sleep(PAUSE_S)
        if not attacker.is_alive():
            return longest
    raise AssertionError("unreachable")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=3.0, help="of each attack")
    parser.add_argument("--code", default="", help="a checkout of another commit")
    parser.add_argument("--only", default="", help="a part of the names of the attacks to run")
    options = parser.parse_args()
    users = [f"user user{number} password={hash_password(PASSWORD)}" for number in range(USERS)]
    grants = ["anyone may send, receive, manage, publish, subscribe >"]
    grants += [f"anyone may receive, manage {where}" for where in ("$mailboxes", "$agents", "$agents.>")]
    print(f"{'longest time of another client, ms':40}" + "".join(f"{name:>10}" for name in OPERATIONS))
    for name in ATTACKS:
        if options.only in name:
            with tempfile.TemporaryDirectory(prefix="mq9-attack-") as directory:
                longest = measure(name, Path(directory), "\n".join((*users, *grants)), options.seconds, options.code)
            print(f"{name:40}" + "".join(f"{longest[each]:10.0f}" for each in OPERATIONS), flush=True)


if __name__ == "__main__":
    main()
