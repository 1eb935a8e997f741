"""SEND, FETCH+ACK and core messages against nats-server: the same machine, the same run, the same load generator.

    python -m bench.broker [--seconds 2] [--rounds 3] [--size 256] [--only js] [--json]

Three servers are measured alternately, case by case, so that what the machine does meanwhile falls on all of them:

    mq9                 `mq9 server`: every answer after an fsync
    jetstream always    nats-server with sync_interval: always, the same promise
    jetstream default   nats-server as it comes: an fsync every two minutes

A case is `connections x outstanding requests`, and `+ id` means that each message has an idempotency id. SEND is a request
that the server answers when the message is stored; for JetStream it is a publish with an acknowledgement. `SEND to 1,000` is
64x16 with messages to as many mailboxes, or subjects of one stream. `ask` is a question and its answer between two of 1,000
agents: both are messages with an id, which the receiver acknowledges. 10 or 500 pairs of agents do this at the same time.
FETCH+ACK reads the messages of a SEND case in batches of 100, and waits for the reply to each acknowledgement; with `each`, every
message has an acknowledgement of its own. Core is one publisher and one subscriber, without storage. The C compiler of the
machine compiles the load generator (load.c).

The cases that begin with `js` send the same JetStream requests to all three servers: publish and pull (as SEND and FETCH+ACK),
and put and get for random keys of a bucket with 1,000 keys and no history. `pub+id` is publish with `Nats-Msg-Id`.
`--only js` measures only these.

Printed are messages per second and ratios, medians of the rounds, and the processor seconds the server spent on 100,000
messages: those say most where other programs run on the same cores.
"""

import argparse
import json
import os
import re
import shutil
import statistics
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path
from typing import Any

from bench.hardware import print_hardware
from tests.support.nats_server import NatsServer
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

HERE = Path(__file__).parent
CASES = ((1, 1), (1, 256), (64, 1), (64, 16))  # connections x outstanding
# the same with an idempotency id in each message, as the clients of mq9 send it
ID_CASES = ((1, 256), (64, 16))
MANY = 1000  # mailboxes of agents: each message goes to one of them
PAIRS = (10, 500)  # of agents that talk at the same time
# consumers of one group; whether each message has its own ACK
PULLS = ((1, False), (8, False), (1, True), (8, True))
STREAM_CASES = ((1, 1), (1, 256), (64, 16))
KEYS = 1000  # of a bucket
BATCH = 100
PULL_MESSAGES = 200_000
SETTLE_S = 30.0  # how long one measurement may take beyond its time before it is given up


def cpu_s(pid: int) -> float:
    """Processor time of a process so far, all its threads, in seconds; 0 where the system does not tell."""
    try:
        words = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except OSError:
        return 0.0
    return (int(words[11]) + int(words[12])) / os.sysconf("SC_CLK_TCK")


class LoadFailed(SystemExit):
    """A measurement that gives no figure. Ends a benchmark that does not handle it."""


@dataclass
class Target:
    """One server under load. `name` is its column."""

    name: str
    port: int
    client: RawClient
    is_mq9: bool
    pid: int = 0
    boxes: int = 0

    def cpu_s(self) -> float:
        """Processor time of the server so far, all its threads, in seconds; 0 where the system does not tell."""
        return cpu_s(self.pid)

    def fresh(self, ack_policy: str = "all") -> str:
        """A new mailbox, or a new stream with a consumer; its name."""
        self.boxes += 1
        name = f"box{self.boxes}"
        if self.is_mq9:
            self._must(b"$mq9.AI.MAILBOX.CREATE", {"name": name})
            return name
        stream = {
            "name": name,
            "subjects": [f"load.{name}"],
            "storage": "file",
            "retention": "limits",
        }
        self._must(f"$JS.API.STREAM.CREATE.{name}".encode(), stream)
        consumer = {
            "durable_name": "g",
            "ack_policy": ack_policy,
            "deliver_policy": "all",
            "max_ack_pending": -1,
        }
        body = {"stream_name": name, "config": consumer}
        self._must(f"$JS.API.CONSUMER.DURABLE.CREATE.{name}.g".encode(), body)
        return name

    def fresh_many(self) -> str:
        """New mailboxes NAME.0, NAME.1, ..., or a new stream with these subjects; their name."""
        self.boxes += 1
        name = f"many{self.boxes}"
        if self.is_mq9:
            for number in range(MANY):
                self._must(b"$mq9.AI.MAILBOX.CREATE", {"name": f"{name}.{number}"})
        else:
            stream = {
                "name": name,
                "subjects": [f"load.{name}.*"],
                "storage": "file",
                "retention": "limits",
            }
            self._must(f"$JS.API.STREAM.CREATE.{name}".encode(), stream)
        return name

    def fresh_bucket(self, size: int) -> str:
        """A new key-value bucket, whose keys all have a value of about this size; its name."""
        self.boxes += 1
        name = f"bucket{self.boxes}"
        stream = {
            "subjects": [f"$KV.{name}.>"],
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_direct": True,
        }
        self._must(f"$JS.API.STREAM.CREATE.KV_{name}".encode(), {"name": f"KV_{name}", **stream})
        for number in range(KEYS):
            self._must(f"$KV.{name}.{number}".encode(), {"x": "x" * max(0, size - 8)})
        return name

    def add_consumers(self, name: str) -> None:
        """A consumer for each subject, as mq9 has a group for each mailbox."""
        for number in range(0 if self.is_mq9 else MANY):
            config = {
                "durable_name": str(number),
                "ack_policy": "explicit",
                "filter_subject": f"load.{name}.{number}",
            }
            body = {"stream_name": name, "config": config}
            self._must(f"$JS.API.CONSUMER.DURABLE.CREATE.{name}.{number}".encode(), body)

    def drop_many(self, name: str) -> None:
        """Take all of them away."""
        for number in range(MANY if self.is_mq9 else 0):
            self.drop(f"{name}.{number}")
        if not self.is_mq9:
            self.drop(name)

    def drop(self, name: str) -> None:
        """Take it away with what is in it."""
        subject = (
            f"$mq9.AI.MAILBOX.REMOVE.{name}" if self.is_mq9 else f"$JS.API.STREAM.DELETE.{name}"
        )
        self._must(subject.encode(), {})

    def _must(self, subject: bytes, body: dict[str, Any]) -> None:
        reply = self.client.call(subject, body)
        if reply.get("error"):
            raise SystemExit(f"{self.name}: {reply}")

    def send_arguments(self, name: str) -> tuple[str, str]:
        """(subject, what a good reply holds) for `load send`."""
        return (
            (f"$mq9.AI.MSG.SEND.{name}", '"error":""')
            if self.is_mq9
            else (f"load.{name}", '"seq":')
        )

    def pull_arguments(self, name: str) -> tuple[str, str]:
        """(mode, what to read) for the pulling modes."""
        return ("mq9", name) if self.is_mq9 else ("jetstream", f"{name}.g")


class Load:
    """The compiled generator."""

    def __init__(self, directory: Path) -> None:
        compiler = shutil.which("cc") or shutil.which("gcc") or shutil.which("clang")
        if compiler is None:
            raise SystemExit(
                "bench.broker needs a compiler of C23 for its load generator, such as GCC 16"
            )
        self.program = directory / "load"
        command = [compiler, "-std=gnu23", "-O2", "-o", str(self.program), str(HERE / "load.c")]
        subprocess.run(command, check=True)

    def run(self, *arguments: object, seconds: float, pids: Iterable[int] = ()) -> dict[str, Any]:
        """One measurement, as load.c prints it. `pids` are those of the servers."""
        env = {**os.environ, "LOAD_PIDS": " ".join(map(str, pids))}
        command = [str(self.program), *map(str, arguments)]
        try:
            done = subprocess.run(
                command,
                capture_output=True,
                text=True,
                timeout=seconds + SETTLE_S,
                check=False,
                env=env,
            )
        except subprocess.TimeoutExpired as failure:
            raise LoadFailed(
                f"{' '.join(command)}: not done after {failure.timeout:.0f} s"
            ) from None
        if done.returncode:
            raise LoadFailed(f"{' '.join(command)}: {done.stderr}")
        result: dict[str, Any] = json.loads(done.stdout)
        if result["errors"]:
            raise LoadFailed(f"{' '.join(command)}: {result}")
        return result


def start_targets(stack: ExitStack, directory: Path) -> list[Target]:
    """Start the three servers; the stack stops them."""
    # no model is loaded beside the first measurements
    mq9 = ServerProcess(directory / "mq9", embedding="none").start()
    stack.callback(mq9.stop)
    found = [Target("mq9", mq9.port, mq9.raw(), is_mq9=True, pid=mq9.pid)]
    for name, interval in (("jetstream always", "always"), ("jetstream default", "2m")):
        folder = directory / name.replace(" ", "-")
        folder.mkdir()
        config = folder / "nats.conf"
        config.write_text(f'jetstream {{ store_dir: "{folder}", sync_interval: {interval} }}\n')
        server = NatsServer(folder, "-c", str(config)).start()
        stack.callback(server.stop)
        found.append(Target(name, server.port, server.raw(), is_mq9=False, pid=server.pid))
    return found


def _timed(load: Load, target: Target, *arguments: object, seconds: float) -> dict[str, Any]:
    """One measurement, with the processor time it took the server."""
    before_s = target.cpu_s()
    result = load.run(*arguments, seconds=seconds)
    result["cpu_s_per_100k"] = round(
        100_000 * (target.cpu_s() - before_s) / max(1, result["messages"]), 3
    )
    return result


def _cores(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every core measurement of one round. The two nats-servers differ in nothing here."""
    for target in targets[:2]:
        arguments = ("core", target.port, "load.core", 1, 50_000, options.size, options.seconds)
        yield "core 1x1", target.name, _timed(load, target, *arguments, seconds=options.seconds)


def _sends(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every SEND measurement of one round."""
    cases = [(case, False) for case in CASES] + [(case, True) for case in ID_CASES]
    for (connections, outstanding), has_ids in cases:
        for target in targets:
            name = target.fresh()
            subject, good = target.send_arguments(name)
            header = [("mq9-msg-id" if target.is_mq9 else "Nats-Msg-Id")] if has_ids else []
            arguments = (
                "send",
                target.port,
                subject,
                connections,
                outstanding,
                options.size,
                options.seconds,
                good,
                *header,
            )
            case = f"SEND {connections}x{outstanding}{' + id' * has_ids}"
            yield case, target.name, _timed(load, target, *arguments, seconds=options.seconds)
            target.drop(name)


def _many(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every SEND measurement of one round with many mailboxes."""
    for has_ids in (False, True):
        for target in targets:
            name = target.fresh_many()
            subject, good = target.send_arguments(f"{name}.#{MANY}")
            header = [("mq9-msg-id" if target.is_mq9 else "Nats-Msg-Id")] if has_ids else []
            arguments = (
                "send",
                target.port,
                subject,
                64,
                16,
                options.size,
                options.seconds,
                good,
                *header,
            )
            case = f"SEND to {MANY:,}{' + id' * has_ids}"
            yield case, target.name, _timed(load, target, *arguments, seconds=options.seconds)
            target.drop_many(name)


def _agents(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every exchange between agents."""
    for pairs in PAIRS:
        for target in targets:
            name = target.fresh_many()
            target.add_consumers(name)
            kind, good, header = (
                ("mq9", '"error":""', "mq9-msg-id")
                if target.is_mq9
                else ("jetstream", '"seq":', "Nats-Msg-Id")
            )
            arguments = (
                f"ask-{kind}",
                target.port,
                name,
                MANY,
                pairs,
                options.size,
                options.seconds,
                good,
                header,
            )
            yield (
                f"ask, {pairs} pairs",
                target.name,
                _timed(load, target, *arguments, seconds=options.seconds),
            )
            target.drop_many(name)


def _pulls(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every FETCH+ACK measurement of one round; what is read is stored just before."""
    for consumers, has_own_acks in PULLS:
        for target in targets:
            name = target.fresh("explicit" if has_own_acks else "all")
            subject, good = target.send_arguments(name)
            filled = load.run(
                "send",
                target.port,
                subject,
                8,
                256,
                options.size,
                options.seconds,
                good,
                seconds=options.seconds,
            )
            count = min(PULL_MESSAGES, filled["messages"])
            mode, source = target.pull_arguments(name)
            limit_s = 4 * options.seconds
            arguments = (
                mode,
                target.port,
                source,
                consumers,
                BATCH,
                count,
                limit_s,
                *["each"] * has_own_acks,
            )
            result = _timed(load, target, *arguments, seconds=limit_s)
            yield f"FETCH+ACK {consumers}{' each' * has_own_acks}", target.name, result
            target.drop(name)


def _streams(
    load: Load, targets: list[Target], options: argparse.Namespace
) -> Iterator[tuple[str, str, dict[str, Any]]]:
    """(case, target, result) of every measurement of one round in which mq9 also gets JetStream requests."""
    targets = [replace(target, is_mq9=False) for target in targets]
    for connections, outstanding in STREAM_CASES:
        for target in targets:
            stream, with_ids, bucket = (
                target.fresh(),
                target.fresh(),
                target.fresh_bucket(options.size),
            )
            for kind, subject, size, good, used_up in (
                ("get", f"$JS.API.DIRECT.GET.KV_{bucket}.$KV.{bucket}.#{KEYS}", 0, "x", ""),
                ("put", f"$KV.{bucket}.#{KEYS}", options.size, '"seq":', f"KV_{bucket}"),
                ("publish", f"load.{stream}", options.size, '"seq":', stream),
                ("pub+id", f"load.{with_ids}", options.size, '"seq":', with_ids),
            ):
                header, case = (
                    ["Nats-Msg-Id"] * (kind == "pub+id"),
                    f"js {kind} {connections}x{outstanding}",
                )
                arguments = (
                    "send",
                    target.port,
                    subject,
                    connections,
                    outstanding,
                    size,
                    options.seconds,
                    good,
                    *header,
                )
                if re.search(options.cases, case):
                    yield (
                        case,
                        target.name,
                        _timed(load, target, *arguments, seconds=options.seconds),
                    )
                # otherwise messages that still wait for the disk delay the next measurement
                if used_up:
                    target.drop(used_up)
    for case, name, result in (
        _pulls(load, targets, options) if re.search(options.cases, "js pull") else ()
    ):
        yield case.replace("FETCH+ACK", "js pull"), name, result


def measure(options: argparse.Namespace) -> dict[str, dict[str, list[dict[str, Any]]]]:
    """case -> target -> the results of all rounds."""
    results: dict[str, dict[str, list[dict[str, Any]]]] = {}
    with ExitStack() as stack:
        directory = Path(
            stack.enter_context(
                tempfile.TemporaryDirectory(prefix="mq9-bench-", dir=options.directory)
            )
        )
        load = Load(directory)
        targets = start_targets(stack, directory)
        kinds = (_streams,) if options.only else (_sends, _many, _agents, _pulls, _cores, _streams)
        for _ in range(options.rounds):
            for case, target, result in chain.from_iterable(
                kind(load, targets, options) for kind in kinds
            ):
                results.setdefault(case, {}).setdefault(target, []).append(result)
    return results


def _median(found: list[dict[str, Any]], field: str) -> float:
    values: list[float] = [result[field] for result in found]
    return statistics.median(values)


def _ratio(ours: list[dict[str, Any]], theirs: list[dict[str, Any]] | None) -> str:
    rate = _median(theirs, "rate") if theirs else 0.0
    return f"{_median(ours, 'rate') / rate:>9.2f}" if rate else f"{'-':>9}"


def _report(results: dict[str, dict[str, list[dict[str, Any]]]]) -> None:
    print(
        "messages/s, median of the rounds (p99 of one request or batch in ms), and mq9 as a multiple of the others;"
    )
    print("then processor seconds of the server for 100,000 messages")
    names = ("mq9", "jetstream always", "jetstream default")
    print(
        f"{'':18}"
        + "".join(f"{name:>24}" for name in names)
        + f"{'/always':>9}{'/default':>9}"
        + f"{'cpu s/100k':>24}"
    )
    for case, by_target in results.items():
        cells, ratios, cpu = "", "", []
        for name in names:
            found = by_target.get(name)
            cell = (
                f"{_median(found, 'rate'):,.0f} ({_median(found, 'p99_us') / 1000:.1f})"
                if found
                else "-"
            )
            cells += f"{cell:>24}"
            cpu.append(f"{_median(found, 'cpu_s_per_100k'):.2f}" if found else "-")
            if name != "mq9":
                ratios += _ratio(by_target["mq9"], found)
        print(f"{case:18}{cells}{ratios}{' / '.join(cpu):>24}")


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--size", type=int, default=256, help="bytes of a payload")
    parser.add_argument(
        "--directory", default=None, help="where the stores are: a directory on the disk to measure"
    )
    parser.add_argument(
        "--only", choices=["js"], help="measure only the cases with JetStream requests to mq9"
    )
    parser.add_argument(
        "--cases",
        default="",
        help="selects among those: a regular expression, such as 'put|1x1$' or 'pull'",
    )
    parser.add_argument(
        "--json", action="store_true", help="print all results instead of the table"
    )
    options = parser.parse_args()
    print_hardware(options.directory, is_json=options.json)
    results = measure(options)
    if options.json:
        print(json.dumps(results))
    else:
        _report(results)


if __name__ == "__main__":
    main()
