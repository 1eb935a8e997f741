"""Attacks with connections, mailboxes, searches and Kafka groups."""

import random
import socket
import time
import urllib.request
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from itertools import count
from typing import Final

from bench.attacks.target import (
    MEMORY_BYTES,
    Attack,
    Target,
    join_request,
    no_attack,
    repeat,
    request,
    together,
)
from tests.support.raw import TIMEOUT_S, Closed, RawClient
from tests.support.server import HOST

WORDS: Final = " ".join(
    "".join(random.Random(number).choices("abcdefghijklmnop", k=8)) for number in range(8000)
)
TEXTS: Final = (
    WORDS,
    "weather for sailors. " * 4000,
    "aB" * 40_000,
    "天気" * 40_000,
    "a,b;c." * 12_000,
    "\n" * 80_000,
)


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


def many_subscribers(target: Target) -> Iterator[None]:
    """Publish to 100,000 own subscriptions."""
    clients = [target.login() for _ in range(101)]
    for client in clients:
        client.send(b"".join(b"SUB flood s%d\r\n" % number for number in range(990)))
        client.flush()
    while True:
        yield
        clients[0].send(b"PUB flood 0\r\n\r\n")
        for client in clients:
            client.flush()


def fetches_without_match(mailbox: str, wait_ms: int) -> Attack:
    """Ten FETCH requests for a tag that no message has, and SENDs to the same mailbox."""

    def attack(target: Target) -> Iterator[None]:
        client = target.login()
        client.sub(b"r.*")
        body = {"deliver": "earliest", "tags": ["none"], "config": {"max_wait_ms": wait_ms}}
        bodies = [
            body if number % 2 else {**body, "group_name": f"g{number}"} for number in range(10)
        ]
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
                client.send(
                    request("MSG.FETCH.many", {"deliver": "earliest", "config": {"num_msgs": 1000}})
                    * 10
                )
        yield


def guessed_passwords(target: Target) -> Iterator[None]:
    """100 clients guess the password of a user. They connect again when the broker rejects them, or after a second."""
    numbers = count()

    def guess() -> None:
        with (
            suppress(OSError, Closed),
            closing(RawClient(HOST, target.port, timeout_s=1)) as client,
        ):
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
        with (
            suppress(OSError, Closed),
            closing(RawClient(HOST, target.port, timeout_s=1)) as client,
        ):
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
    return repeat(
        request("AGENT.REGISTER", b'{"name":"lists","tools":[' + b"[]," * lists + b"[]]}")
    )


def all_places(target: Target) -> Iterator[None]:
    """Use up the groups and waits of a mailbox, all waits of the broker, and the memory for mailboxes."""
    clients = [target.login(timeout_s=60) for _ in range(101)]
    wait = {"config": {"max_wait_ms": 60_000, "hold": True}}
    for client in clients:
        client.sub(b"r.*")
    clients[0].send(
        b"".join(
            request("MSG.FETCH.own", {**wait, "group_name": f"g{number}"}) for number in range(1000)
        )
    )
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
                client.send(join_request(f"g{number}.{member}", 1_800_000), 2)
                client.receive()
    yield from no_attack(target)


def many_connections(target: Target) -> Iterator[None]:
    """100 connections send at the same time, each as much as the broker processes in one slice."""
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


def _texts(command: str, field: str, chars: int, **fields: object) -> list[bytes]:
    return [
        request(command, {field: text[:chars], "name": f"agent{number}", **fields})
        for number, text in enumerate(TEXTS)
    ]


SHORT: Final = [
    request("AGENT.DISCOVER", {field: text[:8000]})
    for field in ("text", "semantic")
    for text in TEXTS
]
LONG: Final = [
    request("AGENT.DISCOVER", {field: text[:64_000]})
    for field in ("text", "semantic")
    for text in TEXTS
]
REGISTER: Final = [
    request(
        "AGENT.REGISTER",
        {
            "name": f"agent{number}",
            "description": text[:66_000],
            "tools": [{"description": text[:8000]}] * 7,
        },
    )
    for number, text in enumerate(TEXTS)
]
PAGE: Final = {"text": "weather", "limit": 1000}


def empty_frames(target: Target) -> Iterator[None]:
    """Send thousands of WebSocket frames without content, before any login."""
    while True:
        with (
            socket.create_connection((HOST, target.websocket_port), TIMEOUT_S) as client,
            suppress(OSError),
        ):
            client.sendall(
                b"GET / HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"
                b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
            )
            client.recv(65_536)
            client.sendall(b"\x89\x80\0\0\0\0" * 40_000)
            received = 0
            # the pongs, unless the broker closes the connection
            while received < 80_000 and (part := client.recv(65_536)):
                received += len(part)
        yield


ATTACKS: Final[dict[str, Attack]] = {
    "DISCOVER, texts of 8 kB": repeat(*SHORT),
    "REGISTER, texts of 66 kB": repeat(*REGISTER),
    "REGISTER and DISCOVER, long texts": together(repeat(*REGISTER), repeat(*LONG)),
    "DISCOVER, page 1,000,000": repeat(
        request("AGENT.DISCOVER", {**PAGE, "page": 1_000_000}) * 100
    ),
    "DISCOVER, last page": repeat(request("AGENT.DISCOVER", {**PAGE, "page": 10}) * 100),
    "FETCH of blank header lines": blank_headers,
    "messages to 995 own subscriptions": own_subscriptions,
    "messages to 100,000 subscriptions": many_subscribers,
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
