"""A message is written with each protocol, and read with each, in each way to run mq9."""

import asyncio
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

import pytest

from tests.cli.conftest import COMMAND, environment
from tests.cluster.processes import Cluster
from tests.deploy.balancers import BALANCERS, balancing
from tests.protocols.speakers import PRIORITY, SPEAKERS, Letter, Nats
from tests.support.ports import free_ports, prepare_cluster
from tests.support.process import Process
from tests.support.server import HOST

TOKEN: Final = "the-token-of-this-test"
PRIORITIES: Final = ("critical", "urgent", "normal", "low")
HEADERS: Final = {"Order-Id": "7", "note": "grüße: 100% a=b, c"}

Ports = dict[str, int]  # by protocol


def _letter(writer: str, priority: str) -> Letter:
    return Letter(
        f"{writer} {priority}".encode() + bytes(range(256)), {**HEADERS, PRIORITY: priority}
    )


def _check(writing: Ports, reading: Ports) -> None:
    """Each reader has its own mailbox, because workers would share the messages of one."""
    kinds = {"nats": Nats, **SPEAKERS}
    for box, reader in kinds.items():
        Nats(writing["nats"], TOKEN).call("mailbox_create", box)
        for name, writer in kinds.items():
            writer(writing[name], TOKEN).write(box, *(_letter(name, each) for each in PRIORITIES))
        expected = [_letter(name, each) for name in kinds for each in PRIORITIES]
        if box != "kafka":  # it reads in the order of the offsets
            expected.sort(key=lambda each: PRIORITIES.index(each.headers[PRIORITY]))
        found = [
            Letter(
                payload,
                {name: headers.get(name, "") for name in HEADERS}
                | {PRIORITY: headers.get(PRIORITY, "normal")},
            )
            for payload, headers in reader(reading[box], TOKEN).read(box, len(expected))
        ]
        assert found == expected, box


@contextmanager
def _started(directory: Path, *arguments: str) -> Iterator[list[Ports]]:
    """The ports in each line that the command prints until it is ready."""
    command = [*COMMAND, *arguments, "--embedding=none", f"--data-dir={directory / 'data'}"]
    process = Process(command, directory / "log", environment() | {"MQ9_TOKEN": TOKEN})
    process.spawn()
    try:
        lines = [process.read_line(120)]
        while " ready " not in lines[-1]:
            lines.append(process.read_line(120))
        process.drain_output()
        yield [
            {name: int(port) for name, port in re.findall(r" (\w+)[=:]\S*:(\d+)", line)}
            for line in lines
        ]
    finally:
        code = process.stop()
    assert code == 0, process.log
    assert not [
        path
        for path in directory.rglob("*log")
        if path.is_file() and b"Traceback" in path.read_bytes()
    ]


@pytest.mark.parametrize(
    "workers", [pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.long)]
)
def test_server(tmp_path: Path, workers: int) -> None:
    if workers > 1:
        prepare_cluster(tmp_path / "data", brokers=workers, metas=1, is_shared=True)
    flags = [f"--{name}-port={free_ports(1)[0]}" for name in SPEAKERS]
    with _started(
        tmp_path, "server", f"--workers={workers}", "--port=0", "--monitor-port=-1", *flags
    ) as [ports]:
        _check(ports, ports)


@pytest.mark.long
def test_cluster_up(tmp_path: Path) -> None:
    """The writers and the readers use different brokers."""
    prepare_cluster(tmp_path / "data", brokers=2, metas=1)
    with _started(
        tmp_path, "cluster", "up", "--slots=8", *(f"--{name}-port=0" for name in SPEAKERS)
    ) as [first, second, _]:
        _check(first, second)


@pytest.mark.long
@pytest.mark.anyio
@pytest.mark.parametrize("kind", BALANCERS)
async def test_load_balancer(tmp_path: Path, kind: str) -> None:
    front = {name: free_ports(1)[0] for name in SPEAKERS}
    settings: dict[str, Any] = {f"{name}_port": 0 for name in SPEAKERS} | {
        "kafka_advertise": f"{HOST}:{front.get('kafka', 1)}"
    }
    async with Cluster(tmp_path, metas=1, token=TOKEN, **settings) as cluster:
        addresses = [(HOST, each.port, each.ready.monitor_port or 0) for each in cluster.running]
        others = {
            name: [
                front[name],
                *(int(str(each.values[f"{name}_port"])) for each in cluster.running),
            ]
            for name in front
        }
        with balancing(kind, addresses, tmp_path, others) as (front["nats"], _):
            await asyncio.to_thread(_check, front, front)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "distance"), [("server --workers=2", 0), ("cluster up", 2)])
def test_two_protocols_cannot_have_one_port(tmp_path: Path, command: str, distance: int) -> None:
    [port] = free_ports(1)
    flags = [
        "--port=0",
        f"--data-dir={tmp_path}",
        f"--amqp-port={port - distance}",
        f"--http-port={port}",
    ]
    result = subprocess.run(
        [*COMMAND, *command.split(), *flags],
        env=environment(),
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert f"both need the port {port}".encode() in result.stderr
