"""Runs one attack in a process of its own, and measures another user."""

import multiprocessing
import os
import time
from collections.abc import Callable
from contextlib import closing
from itertools import count
from math import inf
from multiprocessing.synchronize import Event
from pathlib import Path
from typing import Any, Final

from bench.attacks import ATTACKS
from bench.attacks.target import MEMORY_BYTES, Target, join_request, request
from tests.support.certificates import Authority
from tests.support.raw import Closed, RawClient
from tests.support.server import COMMAND, HOST, ServerProcess

MEASURED_USERS: Final = (
    # the measuring client logs in with each of them; the first login takes longer, because of the
    # password
    50
)
# open files of a broker that is attacked with connections: it accepts 60 clients
FILES_MAX: Final = 188
MANY: Final = 20_000  # messages in the mailbox `many`
LARGE: Final = 200  # messages of 500 kB in the mailbox `large`
AGENTS: Final = 1000
PAUSE_S: Final = 0.005  # between two measurements
OPERATIONS: Final = ("login", "SEND", "FETCH", "DISCOVER", "share", "Kafka")
COLUMNS: Final = (*OPERATIONS, "hash")
UNDISTURBED: Final = 7  # further users log in before the attack, to measure the hash
USERS: Final = MEASURED_USERS + UNDISTURBED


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
    settings: dict[str, Any] = dict.fromkeys(
        ("ws_port", "monitor_port", "kafka_port", "mqtt_port"), 0
    )
    settings |= {"access_file": str(directory / "access"), "webhook_networks": HOST}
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
        target = Target(
            server.port,
            server.monitor_url,
            websocket_port,
            server.kafka_address,
            server.mqtt_port,
            certificate,
        )
        _prepare(target)
        client = target.login(1)
        hash_ms = _hash_ms(target)
        processes = multiprocessing.get_context("spawn")
        has_begun = processes.Event()
        attacker = processes.Process(target=run_attack, args=(name, target, seconds, has_begun))
        attacker.start()
        while not has_begun.wait(0.1) and attacker.is_alive():
            pass
        longest = _longest_times(target, client, attacker, server.pid)
        if attacker.exitcode:
            raise SystemExit(f"the attacker failed: {name}")
        return longest | {"login": max(0.0, longest["login"] - hash_ms), "hash": hash_ms}
    finally:
        server.stop()


def _prepare(target: Target) -> None:
    """Create what the attackers read: mailboxes with and without messages, and agents."""
    with closing(target.login(1, timeout_s=60)) as client:
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "mine", "storage": "memory"})
        for name in ("many", "large", "small", "own"):
            client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": name, "public": True})
        client.send(
            b"".join(
                request("MAILBOX.CREATE", {"name": f"box{number}", "public": True})
                for number in range(1000)
            )
        )
        client.send(request("MSG.SEND.many", b"x" * 256) * MANY)
        client.send(request("MSG.SEND.large", b"x" * 500_000) * LARGE)
        agents = [
            {"name": f"weather{number}", "description": "weather forecasts"}
            for number in range(AGENTS)
        ]
        client.send(b"".join(request("AGENT.REGISTER", agent) for agent in agents))
        # the reply comes when all of them are searchable
        client.call(b"$mq9.AI.AGENT.REGISTER", agents[-1])


def _hash_ms(target: Target) -> float:
    """The shortest time of a first login without an attack."""
    times = []
    for number in range(MEASURED_USERS, USERS):
        start_s = time.perf_counter()
        target.login(number).close()
        times.append(1000 * (time.perf_counter() - start_s))
    return min(times)


def _wait_ms(pid: int) -> float:
    """How long the first thread of a process has waited for a processor."""
    try:
        return int(Path(f"/proc/{pid}/task/{pid}/schedstat").read_text().split()[1]) / 1e6
    except OSError:
        return 0.0


def _longest_times(
    target: Target, client: RawClient, attacker: multiprocessing.process.BaseProcess, pid: int
) -> dict[str, float]:
    """`pid`: of the broker."""
    longest = dict.fromkeys(OPERATIONS, 0.0)
    body = {"deliver": "earliest", "config": {"num_msgs": 1}}

    def call(command: str, body: object) -> None:
        if client.call(b"$mq9.AI." + command.encode(), body).get("error"):
            raise Closed(b"")

    def share(number: int) -> None:
        call("MSG.SEND.mine", b"x" * 1000)
        call(
            "MSG.FETCH.own",
            {
                "group_name": f"user1.{number % 9}",
                "deliver": "latest",
                "config": {"max_wait_ms": 1},
            },
        )

    def join(number: int) -> None:
        with target.login_to_kafka(1) as kafka:
            kafka.send(join_request(f"mine{number % 99}", 1000), 2)
            if kafka.receive()[4:6] != b"\0\0":  # after the time for which the client was throttled
                raise Closed(b"")

    operations: tuple[Callable[[int], object], ...] = (
        lambda number: target.login(2 + number % (MEASURED_USERS - 2)).close(),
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
            except OSError, Closed:
                longest[name] = inf
            end_ms = 1000 * time.perf_counter() - _wait_ms(pid) - _wait_ms(os.getpid())
            longest[name] = max(longest[name], end_ms - start_ms)
            time.sleep(PAUSE_S)
        if not attacker.is_alive():
            return longest
    raise AssertionError("unreachable")
