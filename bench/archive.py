"""What a mailbox with an archive costs: bytes of a message, reads, the processor time of a SEND, and a restart.

    python -m bench.archive [--messages 1000000] [--archive s3://BUCKET/PREFIX]

The broker is a process with its own data directory. With --archive, the messages also move to an S3-compatible store, and are
read from there; the standard AWS variables name its address. A message has 256 bytes.
"""

import argparse
import base64
import json
import random
import tempfile
import time
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Final

from bench.broker import cpu_s
from bench.hardware import print_hardware
from mq9.common.config.limits import ARCHIVE_ROUND_S
from tests.support.raw import RawClient, publication
from tests.support.server import ServerProcess

SIZE: Final = 256
TOGETHER: Final = 1000
QUERY_ROWS: Final = 1000
SETTLED_S: Final = 2 * ARCHIVE_ROUND_S + 1
WORDS: Final = (
    "translate",
    "summarize",
    "order",
    "invoice",
    "agent",
    "customer",
    "shipment",
    "refund",
    "approve",
    "reject",
    "document",
    "index",
    "result",
    "pending",
)


def json_like(rng: random.Random) -> bytes:
    """The report of an agent."""
    fields = {
        "task": f"{rng.choice(WORDS)}-{rng.randrange(10**6)}",
        "state": rng.choice(("working", "completed", "failed")),
        "amount": round(rng.random() * 1000, 2),
        "text": " ".join(rng.choices(WORDS, k=30)),
    }
    return json.dumps(fields).encode()[:SIZE].ljust(SIZE)


def random_text(rng: random.Random) -> bytes:
    return base64.b64encode(rng.randbytes(SIZE * 3 // 4))


def fill(
    server: ServerProcess, box: str, messages: int, make: Callable[[random.Random], bytes]
) -> None:
    """Send messages, 1000 at a time, and wait until they are durable."""
    rng = random.Random(1)
    payloads = [make(rng) for _ in range(20 * TOGETHER)]
    client = server.raw()
    subject = b"$mq9.AI.MSG.SEND." + box.encode()
    for first in range(0, messages, TOGETHER):
        start = first % len(payloads)
        client.send(
            b"".join(
                publication(subject, payload) for payload in payloads[start : start + TOGETHER]
            )
        )
        info(client, box)


def info(client: RawClient, box: str) -> dict[str, int]:
    """The counters of the mailbox, when all earlier messages are stored."""
    return client.call(b"$mq9.AI.MAILBOX.INFO." + box.encode())


def settle(server: ServerProcess, box: str) -> tuple[int, float]:
    """Wait until the archiver has nothing to do. Returns the size of the mailbox, and the processor time until then."""
    client = server.raw()
    size, since_s, used_s = -1, time.monotonic(), 0.0
    while time.monotonic() - since_s < SETTLED_S:
        time.sleep(0.1)
        new = info(client, box)["bytes"]
        if new != size:
            size, since_s, used_s = new, time.monotonic(), cpu_s(server.pid)
    return size, used_s


def read(server: ServerProcess, box: str, messages: int) -> float:
    """Read all messages with QUERY. Returns messages per second."""
    client = server.raw()
    started_s = time.perf_counter()
    found = 0
    for _ in count():
        query = {"from_id": found + 1, "limit": QUERY_ROWS, "encoding": "text"}
        found += len(client.call(b"$mq9.AI.MSG.QUERY." + box.encode(), query)["messages"])
        if found >= messages:
            return messages / (time.perf_counter() - started_s)
    raise AssertionError


def create(server: ServerProcess, box: str, storage: str) -> None:
    server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": box, "storage": storage})


def measure_sizes(server: ServerProcess, messages: int) -> None:
    """Bytes per message, and how fast messages are read."""
    for name, make in (("json", json_like), ("random", random_text)):
        for storage in ("disk", "archive"):
            box = f"{name}.{storage}"
            create(server, box, storage)
            fill(server, box, messages, make)
            size = (
                settle(server, box)[0] if storage == "archive" else info(server.raw(), box)["bytes"]
            )
            rates = [read(server, box, messages) for _ in range(3)]
            print(
                f"{box}: {size / messages:.1f} bytes per message on the disk, {rates[0]:,.0f} messages/s read, "
                f"{max(rates):,.0f} from memory",
                flush=True,
            )


def measure_send(directory: Path, messages: int) -> None:
    """Processor time of a SEND, with and without an archiver that works at the same time."""
    for storage in ("disk", "archive") * 3:
        with tempfile.TemporaryDirectory(dir=directory) as folder:
            server = ServerProcess(
                Path(folder), archive_after_s=0, max_mailbox_messages=messages
            ).start()
            create(server, "box", storage)
            before_s, started_s = cpu_s(server.pid), time.perf_counter()
            fill(server, "box", messages, json_like)
            elapsed_s = time.perf_counter() - started_s
            sent_s = cpu_s(server.pid) - before_s
            total_s = settle(server, "box")[1] - before_s if storage == "archive" else sent_s
            print(
                f"{storage}: {sent_s / messages * 1e6:.1f} µs per SEND, {messages / elapsed_s:,.0f} messages/s; "
                f"{total_s / messages * 1e6:.1f} µs with all archiving",
                flush=True,
            )
            server.close_clients()
            server.stop()


def measure_latency(directory: Path, messages: int) -> None:
    """The time of a SEND to another mailbox, while the archiver has much to do."""
    for storage in ("disk", "archive") * 2:
        with tempfile.TemporaryDirectory(dir=directory) as folder:
            server = ServerProcess(Path(folder), archive_after_s=0).start()
            create(server, "box", storage)
            create(server, "other", "disk")
            fill(server, "box", messages, json_like)
            client = server.raw()
            times = []
            end_s = time.monotonic() + SETTLED_S
            while (started_s := time.monotonic()) < end_s:
                client.call(b"$mq9.AI.MSG.SEND.other", b"x" * SIZE)
                times.append(time.monotonic() - started_s)
            times.sort()
            shown = ", ".join(
                f"{share:.1%}: {times[int(share * (len(times) - 1))] * 1000:.1f} ms"
                for share in (0.5, 0.99, 0.999, 1)
            )
            print(f"{storage}: SEND to another mailbox, {len(times)} times: {shown}", flush=True)
            server.close_clients()
            server.stop()


def measure_restart(server: ServerProcess, what: str) -> None:
    """Time from the start of the process to its ready line."""
    times = []
    for _ in range(5):
        server.close_clients()
        server.stop()
        started_s = time.perf_counter()
        server.start()
        times.append(time.perf_counter() - started_s)
    print(f"restart with {what}: {min(times):.2f} s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--messages", type=int, default=1_000_000, help="in the archive for the restart"
    )
    parser.add_argument("--archive", default="", help="URL of an S3-compatible store")
    options = parser.parse_args()
    print_hardware()
    sample = min(options.messages, 100_000)
    with tempfile.TemporaryDirectory() as folder:
        server = ServerProcess(
            Path(folder), archive_after_s=0, archive=options.archive, archive_upload_after_s=0
        ).start()
        measure_restart(server, "no messages")
        measure_sizes(server, sample)
        create(server, "large", "archive")
        fill(server, "large", options.messages, json_like)
        settle(server, "large")
        measure_restart(server, f"{options.messages:,} archived messages")
        server.close_clients()
        server.stop()
        if not options.archive:
            measure_send(Path(folder), sample)
            measure_latency(Path(folder), sample)


if __name__ == "__main__":
    main()
