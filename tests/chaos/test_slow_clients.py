"""Some clients stop reading. The other clients still get their replies, messages of a queue group go to the
members that read, and the memory of the server stays within the limit per connection."""

import json
import os
import time
from pathlib import Path
from statistics import quantiles

import pytest

from tests.chaos.history import History, body_of
from tests.chaos.recording_client import RecordingClient
from tests.chaos.result import report
from tests.conftest import MakeServer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

SLOW = 20
SENDS = 400
STORED = 200
BIG = "!50"  # a body of 50 KiB
PENDING = 1024 * 1024


@pytest.fixture
def server(start_server: MakeServer) -> ServerProcess:
    server = start_server(embedding="none", max_pending=PENDING, write_deadline_s=120)
    sender = RecordingClient.of(server, History())
    for mailbox in ("big", "mine", "jobs"):
        sender.request("MAILBOX.CREATE", {"name": mailbox})
    for number in range(STORED):
        sender.send("big", f"big{number}{BIG}")
    return server


def resident_mib(server: ServerProcess) -> int:
    pages = int(Path(f"/proc/{server.pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGESIZE") // (1 << 20)


def send_and_time(sender: RecordingClient, prefix: str) -> list[float]:
    """Send messages one after the other. Returns the duration of each request in milliseconds."""
    times = []
    for number in range(SENDS):
        began_s = time.perf_counter()
        assert not sender.send("mine", f"{prefix}{number}")["error"]
        times.append((time.perf_counter() - began_s) * 1000)
    return times


def p99(times: list[float]) -> str:
    return f"{quantiles(times, n=100)[98]:.1f} ms"


def connect_readers_that_stall(server: ServerProcess) -> list[RawClient]:
    """Open connections that request much data and read nothing: core messages, FETCH replies, replays."""
    clients = []
    for number in range(SLOW):
        client = server.raw()
        if number % 2:
            client.sub(b"news.>")
            client.sub(b"$mq9.AI.MAILBOX.MSG.big.*")
        else:
            inbox = b"_INBOX.slow_clients%d" % number
            client.sub(inbox)
            body = json.dumps(
                {"deliver": "from_id", "from_id": 1, "config": {"num_msgs": 1000}}
            ).encode()
            for _ in range(50):
                client.pub(b"$mq9.AI.MSG.FETCH.big", body, reply=inbox)
        clients.append(client)
    return clients


@pytest.mark.slow
def test_slow_clients_do_not_slow_down_others(server: ServerProcess) -> None:
    sender = RecordingClient.of(server, History())
    alone = send_and_time(sender, "alone")
    before_mib = resident_mib(server)
    slow_clients = connect_readers_that_stall(server)
    publisher, reader = server.raw(), server.raw()
    reader.sub(b"news.>")
    reader.flush()
    for number in range(200):
        publisher.pub(b"news.today", b"%d " % number + b"x" * 50_000)
        assert reader.expect(b"MSG").payload.startswith(b"%d " % number)
    with_slow = send_and_time(sender, "with_slow")
    grown_mib = resident_mib(server) - before_mib
    times = f"SEND p99 {p99(alone)} alone, {p99(with_slow)} with_slow slow_clients clients"
    report(f"{SLOW} clients that read nothing", times, f"{grown_mib} MiB more")
    # For each connection the server may keep the pending bytes, one more reply, and the parts of it that it
    # is writing.
    assert grown_mib < SLOW * 12
    for client in slow_clients:
        client.close()


@pytest.mark.slow
def test_messages_go_to_members_that_read(server: ServerProcess) -> None:
    """Members of a queue group that stop reading delay only the messages in their socket buffers. Each
    message goes to exactly one member."""
    members = [server.raw() for _ in range(3)]
    for client in members:
        client.sub(b"$mq9.AI.MAILBOX.MSG.jobs.*", b"crew")
        client.flush()
    worker, *stalled = members
    sender = RecordingClient.of(server, History())
    names = [f"job{number}{BIG}" for number in range(3 * STORED)]
    received: list[bytes] = []
    for name in names:
        assert not sender.send("jobs", name)["error"]
        received += [frame.payload for frame in worker.flush()]
    received += receive_all(sender, [worker])
    received_later = receive_all(sender, stalled)
    figures = f"{len(names)} messages, {len(received)} to the member that reads, {len(received_later)} to the others later"
    report("two members that stopped reading", figures)
    assert sorted(received + received_later) == sorted(body_of(name) for name in names)
    assert len(received) > STORED, "the member that reads gets most of the messages"


def receive_all(sender: RecordingClient, members: list[RawClient]) -> list[bytes]:
    """The payloads pushed to these members, until three rounds in a row return nothing."""
    payloads: list[bytes] = []
    empty_rounds = 0
    while empty_rounds < 3:
        sender.wait(20)
        frames = [frame.payload for client in members for frame in client.flush()]
        payloads += frames
        empty_rounds = 0 if frames else empty_rounds + 1
    return payloads
