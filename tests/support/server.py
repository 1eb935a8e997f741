"""Runs a real `mq9 server` process on free ports of 127.0.0.1, with its own data directory.

    server = ServerProcess(tmp_path, max_payload=2048)
    server.start()
    ... server.url, server.port, server.monitor_url, server.data_dir, server.pid ...
    server.kill(); server.start()      # a crash and a restart on the same data and the same port
    server.stop()                      # SIGTERM, waits, returns the exit code

Tests normally use the fixtures of `tests/conftest.py` instead: `server`, `shared_server`, `start_server`.
"""

import os
import re
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from mq9.common.config import settings
from tests.support.idle import IDLE
from tests.support.ports import free_ports
from tests.support.process import START_TIMEOUT_S, Process, StartError, watched_pids
from tests.support.raw import RawClient

ROOT = Path(__file__).parents[2]
ALLOW_UNTESTED = "MQ9_UNTESTED_FRAMEWORKS"  # of `make newest`; the agents of tests need it too
HOST = "127.0.0.1"
AGENT_KEY = "the key of all agents in tests"  # so that no test needs the key of the developer

# The same process as `mq9 server`, without the time to import the command line.
COMMAND = [sys.executable, "-m", "broker_node"]

# The differences to a user's server: free ports, a short lame duck phase, no disk reserve, because the disk of a
# developer may be nearly full, and no monitoring pages, which half of the time of a start is for.
TEST_SETTINGS: dict[str, object] = {
    "host": HOST,
    "port": 0,
    "monitor_host": HOST,
    "monitor_port": -1,
    "lame_duck_grace_s": 0.05,
    "lame_duck_close_s": 0.05,
    "disk_reserve": 0,
}

READY = re.compile(
    r"mq9 (?P<version>\S+) ready nats://(?P<host>[^:\s]+):(?P<port>\d+)"
    r" monitor=(?:off|http://[^:\s]+:(?P<monitor_port>\d+)) data=(?P<data>.+?)"
    r"(?: websocket=(?P<websocket>wss?://\S+))?(?: kafka=(?P<kafka>\S+))?"
    r"(?: mqtt=mqtts?://\S+:(?P<mqtt_port>\d+))?(?: mqtt-websocket=wss?://\S+:(?P<mqtt_ws_port>\d+))?"
    r"(?: amqp=amqps?://\S+:(?P<amqp_port>\d+))?"
    r"(?: http=https?://\S+)?"
    r"(?: node=(?P<node>\S+) peer=(?P<peer>\S+))?\n"
)


@dataclass(frozen=True, slots=True)
class Ready:
    """The values in the ready line. `monitor_port` is None without monitoring, `websocket` without WebSocket.
    Only a broker in a cluster has `node` and `peer`."""

    version: str
    port: int
    monitor_port: int | None
    data: str
    websocket: str | None
    node: str | None = None
    peer: str | None = None
    kafka: str | None = None  # host:port, if the broker serves Kafka clients
    mqtt_port: int = 0  # this and the next one: 0 if it is off
    mqtt_ws_port: int = 0
    amqp_port: int = 0


def parse_ready(line: str) -> Ready:
    """Parse the ready line. Raises AssertionError for any other line."""
    match = READY.fullmatch(line)
    assert match, f"not a ready line: {line!r}"
    monitor = match["monitor_port"]
    return Ready(
        match["version"],
        int(match["port"]),
        int(monitor) if monitor else None,
        match["data"],
        match["websocket"],
        match["node"],
        match["peer"],
        match["kafka"],
        int(match["mqtt_port"] or 0),
        int(match["mqtt_ws_port"] or 0),
        int(match["amqp_port"] or 0),
    )


def environment(values: dict[str, object]) -> dict[str, str]:
    """The environment of this process, without its MQ9_ and NATS_ variables, and with `values` as MQ9_
    variables."""
    unknown = values.keys() - settings.FIELDS.keys()
    assert not unknown, f"no such settings: {sorted(unknown)}"
    env = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith((settings.ENV_PREFIX, "NATS_")) or name == ALLOW_UNTESTED
    }
    env["PYTHONUNBUFFERED"] = "1"
    env["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), env.get("PYTHONPATH", ""))))
    for name, value in values.items():
        env[settings.env(name)] = str(value).lower() if isinstance(value, bool) else str(value)
    return env


class ServerProcess:
    """One broker and its data directory. A test can start, stop and kill it repeatedly."""

    def __init__(
        self,
        directory: Path,
        *,
        command: list[str] | None = None,
        environment: Mapping[str, str] | None = None,
        **values: Any,
    ) -> None:
        """`values` are fields of mq9.common.config.settings.Settings, and `environment` other variables.
        The default data directory is `directory/data`."""
        self.values = {**TEST_SETTINGS, "data_dir": str(directory / "data"), **values}
        self.data_dir = Path(str(self.values["data_dir"]))
        self.command = command or COMMAND
        self._environment = dict(environment or {})
        self._log_path = directory / "server.log"
        self._process: Process | None = None
        self._ready: Ready | None = None
        self._clients: list[RawClient] = []

    def start(self, timeout_s: float = START_TIMEOUT_S) -> ServerProcess:
        """Start the broker and wait for the ready line. Raises StartError with the exit code and the log."""
        # A port of the operating system could belong to an outgoing connection when the broker starts again.
        chosen = {
            name: free_ports(1)[0]
            for name, value in self.values.items()
            if name.endswith("port") and value == 0
        }
        self.values |= chosen
        self._process = Process(
            self.command, self._log_path, environment(self.values) | self._environment
        )
        self._process.spawn()
        try:
            self._ready = parse_ready(self._process.read_line(timeout_s))
        except StartError as failure:
            # Another test run on this machine can take a port before the broker has bound it.
            if not any(f"port {port} is in use" in str(failure) for port in chosen.values()):
                raise
            self.values |= dict.fromkeys(chosen, 0)
            return self.start(timeout_s)
        self._process.drain_output()
        return self

    def start_error(self) -> StartError:
        """Start the broker, which must fail. Returns the error."""
        try:
            self.start()
        except StartError as failure:
            return failure
        raise AssertionError("the server started")

    @property
    def ready(self) -> Ready:
        assert self._ready is not None, "not started"
        return self._ready

    @property
    def process(self) -> Process:
        assert self._process is not None, "not started"
        return self._process

    @property
    def host(self) -> str:
        return str(self.values["host"])

    @property
    def port(self) -> int:
        return self.ready.port

    @property
    def url(self) -> str:
        return f"nats://{self.host}:{self.port}"

    @property
    def monitor_urls(self) -> list[str]:
        """The monitoring addresses of all processes of this server."""
        return [self.monitor_url]

    @property
    def monitor_url(self) -> str:
        assert self.ready.monitor_port is not None, "monitoring is off"
        return f"http://{self.host}:{self.ready.monitor_port}"

    @property
    def kafka_address(self) -> str:
        """host:port for Kafka clients."""
        assert self.ready.kafka is not None, "the broker does not serve Kafka clients"
        return self.ready.kafka

    @property
    def mqtt_port(self) -> int:
        assert self.ready.mqtt_port, "the broker does not serve MQTT clients"
        return self.ready.mqtt_port

    @property
    def mqtt_ws_port(self) -> int:
        assert self.ready.mqtt_ws_port, "the broker does not serve MQTT clients with WebSocket"
        return self.ready.mqtt_ws_port

    @property
    def amqp_port(self) -> int:
        assert self.ready.amqp_port, "the broker does not serve AMQP clients"
        return self.ready.amqp_port

    @property
    def websocket_url(self) -> str | None:
        """The address for WebSocket clients; None without WebSocket."""
        return self.ready.websocket

    @property
    def pid(self) -> int:
        return self.process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.running

    @property
    def log(self) -> str:
        return self._log_path.read_text(errors="replace") if self._log_path.exists() else ""

    def stop(self) -> int:
        """Send SIGTERM and return the exit code. It is 0 after a clean stop."""
        return self.process.stop()

    def kill(self) -> int:
        """Send SIGKILL, like a crash."""
        return self.process.kill()

    def restart(self, **values: Any) -> ServerProcess:
        """Stop the broker if it runs, and start it with the same data and ports, and with new `values`."""
        if self.running:
            code = self.stop()
            assert code == 0, f"exit code {code}; log:\n{self.log}"
        self.values.update(values)
        return self.start()

    def raw(self, *, connect: bool = True, **options: Any) -> RawClient:
        """A new socket client. With `connect` it has sent CONNECT with `options` and received the PONG. The
        fixtures close it."""
        client = self.dial()
        self._clients.append(client)
        if connect:
            client.connect(**options)
        return client

    def dial(self, *, read_info: bool = True) -> RawClient:
        """A socket client that has sent nothing yet. The caller must close it."""
        return RawClient(self.host, self.port, read_info=read_info)

    def close_clients(self) -> None:
        """Close all clients of `raw`."""
        for client in self._clients:
            client.close()
        self._clients.clear()

    def check_idle(self) -> None:
        """Fail if the broker keeps something of its clients. It disconnects those that are left."""
        IDLE.check_processes(watched_pids([self.process]), disconnects=True)

    def check_log(self) -> None:
        """Fail when the log contains a traceback, because that is a bug even if the client got a correct
        reply."""
        assert "Traceback (most recent call last)" not in self.log, (
            f"the broker logged a traceback:\n{self.log}"
        )
