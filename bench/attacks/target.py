"""The broker that is attacked, and the parts of which attacks consist."""

import json
import ssl
import struct
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import cycle
from typing import Final, NamedTuple

from broker_node.protocols.kafka.messages import (
    GroupProtocol,
    JoinGroupRequest,
    SaslAuthenticateRequest,
    SaslHandshakeRequest,
)
from tests.protocols.kafka.raw import RawKafka
from tests.support.raw import TIMEOUT_S, Closed, RawClient
from tests.support.server import HOST

PASSWORD: Final = "correct horse"  # noqa: S105  # of all users
MEMORY_BYTES: Final = 512 * 1024 * 1024  # of a broker whose memory is attacked


class Target(NamedTuple):
    """The broker that is attacked."""

    port: int
    monitor_url: str
    websocket_port: int
    kafka_address: str
    mqtt_port: int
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


def no_attack(_: Target) -> Iterator[None]:
    """Wait."""
    while True:
        time.sleep(0.1)
        yield


def join_request(group: str, session_ms: int) -> JoinGroupRequest:
    """For a topic that does not exist. Otherwise the first member of a group waits for others."""
    subscription = struct.pack(">hih7si", 0, 1, 7, b"missing", 0)
    return JoinGroupRequest(
        group, session_ms, session_ms, "", None, "consumer", [GroupProtocol("range", subscription)]
    )
