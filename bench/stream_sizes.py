"""Each request about a stream, at two sizes of the stream, beside nats-server.

    python -m bench.stream_sizes [--sizes 1000 1000000] [--only keys] [--shuffle]

`log` is a stream whose messages have 10 subjects. In `keys`, as in a bucket, each message has its own; `--shuffle` stores them
in random order. Printed are the milliseconds of processor time of the server until its reply, and the size of its directory.
The removals follow each other on the same stream. The first five take about a tenth of the messages each.
"""

import argparse
import json
import random
import socket
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from bench.broker import LoadFailed, Target, start_targets
from bench.hardware import print_hardware
from bench.systems import HOST
from tests.support.raw import RawClient

PAYLOAD: Final = b"x" * 70
WINDOW: Final = 1000  # publications without a reply
REPLY_S: Final = 120.0
CONFIG: Final = {"name": "S", "subjects": ["sensors.>"], "allow_direct": True}
Request = tuple[str, str, dict[str, Any]]  # row, subject, body


def used_ms(pid: int) -> float:
    """The processor time of a process. Its `stat` has only steps of 10 ms."""
    total = 0
    for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        with suppress(OSError):  # the thread has ended
            total += int(path.read_text().split()[0])
    return total / 1e6


def fill(target: Target, subjects: list[str]) -> None:
    with (
        socket.create_connection((HOST, target.port), REPLY_S) as link,
        link.makefile("rb") as lines,
    ):
        link.sendall(b'CONNECT {"verbose":false}\r\nSUB _INBOX.f.* 1\r\n')
        for start in range(0, len(subjects), WINDOW):
            part = subjects[start : start + WINDOW]
            link.sendall(
                b"".join(
                    b"PUB %b _INBOX.f.1 %d\r\n%b\r\n" % (each.encode(), len(PAYLOAD), PAYLOAD)
                    for each in part
                )
            )
            missing = len(part)
            while missing:
                if not (line := lines.readline()) or b'"error"' in line:
                    raise LoadFailed(f"{target.name}: {line!r}")
                missing -= line.startswith(b"{")


def reads(subjects: list[str], middle_time: str) -> Iterator[Request]:
    middle, get = len(subjects) // 2, "STREAM.MSG.GET.S"
    yield "INFO of the account", "INFO", {}
    yield "NAMES", "STREAM.NAMES", {"subject": subjects[0]}
    yield "LIST", "STREAM.LIST", {}
    yield "CREATE again", "STREAM.CREATE.S", CONFIG
    yield "UPDATE", "STREAM.UPDATE.S", CONFIG | {"description": "new"}
    yield "INFO", "STREAM.INFO.S", {}
    yield "INFO, one subject", "STREAM.INFO.S", {"subjects_filter": subjects[middle]}
    yield "INFO, all subjects", "STREAM.INFO.S", {"subjects_filter": ">"}
    yield "INFO, deleted", "STREAM.INFO.S", {"deleted_details": True}
    yield "get by sequence", get, {"seq": middle}
    yield "get by time", get, {"start_time": middle_time}
    for name, pattern in (
        ("subject", subjects[middle]),
        ("a.3.*", "sensors.3.*"),
        ("a.*.none", "sensors.*.none"),
    ):
        yield f"get last, {name}", get, {"last_by_subj": pattern}
        yield f"get next, {name}", get, {"next_by_subj": pattern, "seq": middle // 2}
    yield "direct, multi_last", "DIRECT.GET.S", {"multi_last": subjects[:5]}
    yield "direct, batch", "DIRECT.GET.S", {"seq": middle, "batch": 5}
    yield (
        "direct, batch a.3.*",
        "DIRECT.GET.S",
        {"seq": middle, "batch": 5, "next_by_subj": "sensors.3.*"},
    )


def removals(size: int, size_bytes: int) -> Iterator[Request]:
    tenth, purge, update = size // 10, "STREAM.PURGE.S", "STREAM.UPDATE.S"
    yield "purge a.3.*", purge, {"filter": "sensors.3.*"}
    yield "lower max_msgs_per_subject", update, CONFIG | {"max_msgs_per_subject": tenth * 8 // 9}
    yield "purge up to a sequence", purge, {"seq": 2 * tenth}
    yield "lower max_msgs", update, CONFIG | {"max_msgs": 6 * tenth}
    yield "lower max_bytes", update, CONFIG | {"max_bytes": size_bytes // 2}
    yield "purge, keep 10", purge, {"keep": 10}


def measure(target: Target, subjects: list[str], directory: Path) -> Iterator[tuple[str, float]]:
    """The rows of one column."""

    def cost(row: str, subject: str, body: dict[str, Any]) -> tuple[str, float]:
        # a batch leaves more replies
        with RawClient(HOST, target.port, timeout_s=REPLY_S) as client:
            client.connect()
            before_ms = used_ms(target.pid)
            reply = client.request(
                f"$JS.API.{subject}".encode(), json.dumps(body).encode() if body else b""
            ).payload
            client.flush()
            if b'"error"' in reply and b"no message found" not in reply:
                raise LoadFailed(f"{target.name}: {row}: {reply!r}")
            time.sleep(0.001)  # the kernel adds the time of a thread when it rests
            return row, used_ms(target.pid) - before_ms

    yield cost("CREATE", "STREAM.CREATE.S", CONFIG)
    start_ms = used_ms(target.pid)
    fill(target, subjects)
    yield "1,000 publications", (used_ms(target.pid) - start_ms) * 1000 / len(subjects)
    yield "MB on disk", sum(path.stat().st_blocks for path in directory.rglob("*")) * 512 / 1e6
    middle = target.client.call(b"$JS.API.STREAM.MSG.GET.S", {"seq": len(subjects) // 2})["message"]
    size_bytes = target.client.call(b"$JS.API.STREAM.INFO.S", {})["state"]["bytes"]
    for request in reads(subjects, middle["time"]):
        yield min(cost(*request) for _ in range(2))
    yield cost("delete a message", "STREAM.MSG.DELETE.S", {"seq": middle["seq"]})
    for request in removals(len(subjects), size_bytes):
        yield cost(*request)
    yield cost("DELETE", "STREAM.DELETE.S", {})


def compare(title: str, subjects: list[str]) -> Iterator[tuple[str, str]]:
    """The cells for one size, from new servers."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
        mq9, _, nats = start_targets(stack, directory)
        for name, target in (("nats", nats), ("mq9", mq9)):
            yield title, f"{name} {len(subjects):,}"
            for row, value in measure(target, subjects, directory / target.name.replace(" ", "-")):
                yield row, f"{value:,.1f}"


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--sizes", type=int, nargs="+", default=[1000, 1_000_000])
    parser.add_argument("--only", choices=["log", "keys"])
    parser.add_argument("--shuffle", action="store_true")
    options = parser.parse_args()
    print_hardware()
    for shape in [options.only] if options.only else ["log", "keys"]:
        rows: defaultdict[str, str] = defaultdict(str)
        for size in options.sizes:
            subjects = [
                f"sensors.{number % 10}.key{number if shape == 'keys' else 0:08}"
                for number in range(size)
            ]
            if options.shuffle:
                random.Random(size).shuffle(subjects)
            for row, cell in compare(shape, subjects):
                rows[row] += cell.rjust(16)
        print("".join(f"{row:28}{cells}\n" for row, cells in rows.items()))


if __name__ == "__main__":
    main()
