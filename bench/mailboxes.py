"""What a SEND costs if the messages go to 1,000 mailboxes instead of one: on one broker, on two workers, and with three replicas.

    python -m bench.mailboxes [--seconds 2] [--rounds 3] [--only SYSTEM ...] [--slots 256] [--requests 16]

64 clients have 16 requests each, and are connected to all brokers round-robin. Printed are medians: messages per second, and the
processor time of all processes for 100,000 messages of 256 bytes, without the time that they need at rest.

`access`, `audit` and `traces` are one broker with access control, an audit log, or tracing. With the last one, each message with
an id belongs to a trace that is not sampled.

`subjects` and `streams` are JetStream with three replicas and `sync_interval: always`: one stream with a subject for each
mailbox, or a stream for each. They run only with `--only`, because the streams need minutes.
"""

import argparse
import signal
import tempfile
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any, Final, NamedTuple

from aiohttp import web

from bench.broker import MANY, Load, Target
from bench.cluster import end
from bench.hardware import print_hardware
from bench.jetstream_cluster import JetStreamCluster
from bench.mq9_cluster import Mq9Cluster
from bench.systems import HOST, used_s
from tests.support.http_service import serving
from tests.support.raw import RawClient
from tests.support.server import ServerProcess

CLUSTERS: Final = {"workers": (2, 1), "replicas": (3, 3)}  # brokers and replicas
SYSTEMS: Final = ("single", "access", "audit", "traces", *CLUSTERS)
JETSTREAM: Final = ("subjects", "streams")
TRACE: Final = f"traceparent: 00-{1:032x}-{1:016x}-00\r\n"
CASES: Final = {
    "1 mailbox": (1, False),
    f"{MANY:,} mailboxes": (MANY, False),
    "the same with ids": (MANY, True),
}
REST_S: Final = 1.0


class System(NamedTuple):
    """Brokers that run."""

    ports: list[int]
    pids: list[int]
    id_header: str = "mq9-msg-id"  # what load.c writes before an idempotency id
    prefix: str = "$mq9.AI.MSG.SEND."  # of the subjects
    good: str = '"error":""'  # a part of each reply that is no error


async def ignore_spans(request: web.Request) -> web.Response:
    """A collector of traces."""
    await request.read()
    return web.Response(content_type="application/x-protobuf")


def start(name: str, directory: Path, stack: ExitStack, slots: int) -> System:
    """Start one of SYSTEMS. The stack stops it."""
    if name in CLUSTERS:
        brokers, replicas = CLUSTERS[name]
        cluster = Mq9Cluster(directory, stack, brokers=brokers, replicas=replicas, slots=slots)
        return System(cluster.ports, cluster.pids())
    values: dict[str, Any] = {
        "embedding": "none",
        "audit_retention_s": 86_400 if name == "audit" else 0,
    }
    if name == "access":
        values["access_file"] = directory.with_name("access.txt")
        values["access_file"].write_text("anyone may send, manage >\n")
    if name == "traces":
        values["environment"] = {
            "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{HOST}:{stack.enter_context(serving(ignore_spans))}"
        }
    server = ServerProcess(directory, **values).start()
    stack.callback(server.stop)
    return System([server.port], [server.pid], TRACE * (name == "traces") + "mq9-msg-id")


def create_mailboxes(system: System) -> str:
    """Create the mailboxes NAME.0, NAME.1, ... Returns the name."""
    with RawClient(HOST, system.ports[0]) as client:
        client.connect()
        return Target("mq9", system.ports[0], client, is_mq9=True).fresh_many()


def start_with_mailboxes(
    name: str, directory: Path, stack: ExitStack, slots: int
) -> tuple[System, str]:
    """`start` and `create_mailboxes`, also for JetStream."""
    if name not in JETSTREAM:
        system = start(name, directory, stack, slots)
        return system, create_mailboxes(system)
    cluster = JetStreamCluster(directory, stack)
    system = System(cluster.ports, cluster.pids(), "Nats-Msg-Id", "load.", '"seq":')
    return system, cluster.many(MANY, is_one_stream=name == "subjects")


def measure(
    load: Load, system: System, name: str, case: str, seconds: float, requests: int = 16
) -> tuple[float, float]:
    """Messages per second, and processor seconds for 100,000 messages."""
    mailboxes, has_ids = CASES[case]
    before_s = used_s(system.pids)
    time.sleep(REST_S)  # the length of the measurement
    started_s, rested_s = time.monotonic(), used_s(system.pids)
    ports, subjects = ",".join(map(str, system.ports)), f"{system.prefix}{name}.#{mailboxes}"
    ids = [system.id_header] * has_ids
    result = load.run(
        "send", ports, subjects, 64, requests, 256, seconds, system.good, *ids, seconds=seconds
    )
    rest_s = (rested_s - before_s) / REST_S * (time.monotonic() - started_s)
    return result["rate"], 100_000 * (used_s(system.pids) - rested_s - rest_s) / result["messages"]


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=float, default=2.0, help="of one measurement")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only", nargs="+", choices=(*SYSTEMS, *JETSTREAM), help="measure these systems"
    )
    parser.add_argument("--requests", type=int, default=16, help="of each client, at the same time")
    parser.add_argument("--slots", type=int, default=256, help="of the clusters")
    options = parser.parse_args()
    print_hardware()
    signal.signal(signal.SIGTERM, end)
    print(f"{'messages/s (cpu s/100k)':24}" + "".join(f"{case:>20}" for case in CASES))
    for system_name in options.only or SYSTEMS:
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="mq9-bench-")))
            load = Load(directory)
            system, name = start_with_mailboxes(
                system_name, directory / "data", stack, options.slots
            )
            run = partial(
                measure, load, system, name, seconds=options.seconds, requests=options.requests
            )
            rounds = [list(map(run, CASES)) for _ in range(options.rounds)]
        medians = [map(median, zip(*results, strict=True)) for results in zip(*rounds, strict=True)]
        print(
            f"{system_name:24}"
            + "".join(f"{rate:>13,.0f} ({cost_s:4.1f})" for rate, cost_s in medians),
            flush=True,
        )


if __name__ == "__main__":
    main()
