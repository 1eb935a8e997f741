"""Three or more nats-servers as one JetStream cluster: every stream has three replicas."""

import os
import signal
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from bench.broker import LoadFailed
from bench.systems import HOST, PLACES, Box, ask, attempts, create_all
from tests.support.nats_server import NatsServer
from tests.support.ports import free_ports

NODES: Final = ("js1", "js2", "js3")
STEP_S: Final = 5.0  # after this time, the benchmark requests another leader again
CONFIG: Final = """\
server_name: {name}
jetstream {{ store_dir: "{folder}", sync_interval: {sync} }}
cluster {{ name: bench, listen: "{host}:{port}", routes: [{routes}] }}
"""


def add_stream(ports: list[int], name: str, subject: str) -> None:
    """Create a stream with a replica on each server, but at most three."""
    stream = {
        "name": name,
        "subjects": [subject],
        "storage": "file",
        "retention": "limits",
        "num_replicas": min(len(ports), len(NODES)),
    }
    create_all(ports[0], [(f"$JS.API.STREAM.CREATE.{name}", stream)])


def add_subjects(ports: list[int], name: str, count: int, readers: str) -> None:
    """One stream for load.NAME.0, load.NAME.1, ... With `readers` "pull" or "push", each subject has a consumer."""
    add_stream(ports, name, f"load.{name}.*")
    requests = []
    for number in range(count if readers else 0):
        config = {
            "durable_name": str(number),
            "ack_policy": "explicit",
            "filter_subject": f"load.{name}.{number}",
        }
        if readers == "push":
            config["deliver_subject"] = f"push.{name}.{number}"
        requests.append(
            (
                f"$JS.API.CONSUMER.DURABLE.CREATE.{name}.{number}",
                {"stream_name": name, "config": config},
            )
        )
    create_all(ports[0], requests)
    time.sleep(1)  # nothing reports when the other servers know the subjects of the new consumers


class JetStreamCluster:
    """JetStream as a `System`. The leader of a stream also leads its consumer, as in mq9."""

    name = "jetstream"
    id_header = "Nats-Msg-Id"

    def __init__(
        self, directory: Path, stack: ExitStack, sync: str = "always", nodes: int = len(NODES)
    ) -> None:
        """Start it; the stack stops it. `boxes` needs three nodes, so that each has every stream."""
        self._made = 0
        self._servers: dict[str, NatsServer] = {}
        ports = free_ports(2 * nodes)
        self.monitor_ports = ports[nodes:]  # in the order of `ports`
        routes = {f"js{number}": port for number, port in enumerate(ports[:nodes], 1)}
        for (name, port), monitor_port in zip(routes.items(), self.monitor_ports, strict=True):
            folder = directory / name
            folder.mkdir(parents=True)
            urls = ", ".join(f'"nats-route://{HOST}:{other}"' for other in routes.values())
            config = folder / "nats.conf"
            config.write_text(
                CONFIG.format(
                    name=name, folder=folder, host=HOST, port=port, routes=urls, sync=sync
                )
            )
            self._servers[name] = NatsServer(
                folder, "-c", str(config), "-m", str(monitor_port)
            ).start()
            stack.callback(self._servers[name].stop)
            # a stop with 1,000 consumers takes long
            stack.callback(os.kill, self._servers[name].pid, signal.SIGKILL)
        if nodes == len(NODES):
            self.drop(self.boxes(len(NODES)))  # it is ready when it can do this

    def pids(self) -> list[int]:
        return [server.pid for server in self._servers.values()]

    def boxes(self, count: int) -> list[Box]:
        made = []
        for number in range(count):
            self._made += 1
            name, leader = (
                f"box{self._made}",
                NODES[(self._made if count == 1 else number) % len(NODES)],
            )
            add_stream(self.ports, name, f"load.{name}")
            self._lead(f"STREAM.INFO.{name}", f"STREAM.LEADER.STEPDOWN.{name}", leader)
            made.append(Box(name, self._ports(leader)))
        return made

    @property
    def ports(self) -> list[int]:
        """Where clients connect to the servers."""
        return [server.port for server in self._servers.values()]

    def many(self, count: int, *, is_one_stream: bool) -> str:
        """Store the subjects load.NAME.0, load.NAME.1, ... in one stream, or each in its own. Returns the name."""
        for token in "*" if is_one_stream else map(str, range(count)):
            add_stream(self.ports, f"many{token.strip('*')}", f"load.many.{token}")
        return "many"

    def add_mailboxes(self, name: str, count: int, readers: str = "") -> None:
        add_subjects(self.ports, name, count, readers)

    def add_readers(self, boxes: list[Box]) -> list[Box]:
        for box in boxes:
            config = {
                "durable_name": "g",
                "ack_policy": "all",
                "deliver_policy": "all",
                "max_ack_pending": -1,
            }
            body = {"stream_name": box.name, "config": config}
            leader = next(
                name for name, server in self._servers.items() if server.port == box.ports["leader"]
            )
            for _ in attempts(f"a consumer of {box.name}"):
                if self._ask(f"CONSUMER.DURABLE.CREATE.{box.name}.g", body) is not None:
                    break
            self._lead(
                f"CONSUMER.INFO.{box.name}.g", f"CONSUMER.LEADER.STEPDOWN.{box.name}.g", leader
            )
        return boxes

    def drop(self, boxes: list[Box]) -> None:
        for box in boxes:
            self._ask(f"STREAM.DELETE.{box.name}", {})

    def send_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        return ",".join(f"load.{box.name}" for box in boxes), '"seq":'

    def pull_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        return "jetstream", ",".join(f"{box.name}.g" for box in boxes)

    def _ports(self, leader: str) -> dict[str, int]:
        other = NODES[(NODES.index(leader) + 1) % len(NODES)]
        return dict(
            zip(PLACES, (self._servers[leader].port, self._servers[other].port), strict=True)
        )

    def _lead(self, info: str, step_down: str, leader: str) -> None:
        """Have `leader` lead, and wait until its followers have what it has."""
        for _ in attempts(f"{leader} to lead what {info} is about"):
            self._ask(step_down, {"placement": {"preferred": leader}})
            try:
                for _ in attempts(leader, STEP_S):
                    state = (self._ask(info, {}) or {}).get("cluster", {})
                    followers = state.get("replicas", ())
                    if (
                        state.get("leader") == leader
                        and len(followers) == 2
                        and all(each["current"] for each in followers)
                    ):
                        return
            except LoadFailed:
                continue

    def _ask(self, api: str, body: dict[str, Any]) -> dict[str, Any] | None:
        """One request to JetStream; None when it cannot be done now."""
        port = self._servers[NODES[0]].port
        reply = ask(port, f"$JS.API.{api}", body)
        return None if reply is None or reply.get("error") else reply
