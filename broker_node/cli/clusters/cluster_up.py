"""`mq9 cluster up`: the settings and ports of its brokers, and what happens during their start.

The brokers inherit their common settings through the environment, and each gets its own ports as
flags. local_cluster.py runs the processes. When the meta nodes are ready, and before the brokers
start, the cluster forgets drained brokers, adds meta nodes, and adopts the data of a server as
that of its first broker.
"""

import os
import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from broker_node.cli.clusters import local_cluster, local_meta
from broker_node.cli.servers import directory_kinds
from broker_node.cluster.membership import adoption, copied_acl, server_data
from broker_node.maintenance import cluster_files
from broker_node.maintenance.cluster_files import FIRST_BROKER, HOST, ClusterFiles
from mq9 import __version__
from mq9.access.operator_key import print_login_link
from mq9.cli.common import output
from mq9.common.config.limits import SLOTS
from mq9.common.config.listeners import (
    LISTENERS,
    METRICS,
    MONITOR,
    NATS,
    OPTIONAL_FOR_CLIENTS,
    PEERS,
    Listener,
)
from mq9.common.config.settings import (
    FIELDS,
    WILDCARDS,
    Settings,
    check_ports,
    env,
    host_port,
    resolve,
)
from mq9.lmdb_format.lmdb_file import DATA_FILE

_DEFAULT_BROKERS: Final = 3
_DEFAULT_METAS: Final = 3
# What the brokers get, whatever the environment and the settings file say. The addresses are only
# for the check of the settings.
_OWN: Final = {
    "node_id": FIRST_BROKER,
    "first_broker": FIRST_BROKER,
    "meta": f"{HOST}:1",
    "server_dir": "",
    "workers": 1,
    "peer_host": HOST,
    "peer_advertise": "",
}
# The purpose in cluster.json, by the name of the setting.
_OPTIONAL_PORTS: Final = {each.port: each.purpose for each in (*OPTIONAL_FOR_CLIENTS, METRICS)}
_FIXED_PORTS: Final = {each.port: each.purpose for each in (MONITOR, PEERS)}  # Each broker has one.
# Their variables are meant for one server, for example in the image. They must not move a cluster,
# or open it to the network.
_NOT_FROM_VARIABLES: Final = (
    NATS.host,
    NATS.port,
    MONITOR.host,
    MONITOR.port,
    METRICS.port,
    PEERS.port,
)


@dataclass(frozen=True, slots=True)
class ClusterSize:
    """The requested size of a cluster. None keeps the value of the existing cluster."""

    nodes: int | None
    metas: int | None
    slots: int


async def run(
    root: Path, size: ClusterSize, flags: Mapping[str, Any], config: str, *, restart: bool
) -> None:
    """Run the cluster until SIGTERM or SIGINT.

    `flags` are settings of the brokers; None stands for a missing flag.
    """
    for name in _NOT_FROM_VARIABLES:
        os.environ.pop(env(name), None)
    settings = resolve({**flags, **_OWN}, os.environ, config)
    given = {
        name
        for name, field in FIELDS.items()
        if flags.get(name) is not None or getattr(settings, name) != field.default
    }
    ports = {each.port: getattr(settings, each.port) for each in LISTENERS if each.port in given}
    # The brokers read the settings from their environment, because other users can see arguments.
    os.environ.update({env(name): str(getattr(settings, name)) for name in given})
    for name in (*_OWN, *ports, "access_file"):
        os.environ.pop(env(name), None)
    directory_kinds.check_directory(root, settings)
    with cluster_files.lock(root):
        has_server = directory_kinds.prepare_for_cluster(
            root, settings.access_file, has_brokers=size.nodes != 0
        )
        if not has_server and not (root / cluster_files.FILE).exists():
            _mention_server(Path(settings.data_dir))
        if has_server and size.slots != SLOTS:
            output.note(
                f"the cluster gets {SLOTS} slots, not {size.slots}: the data of a server has this number"
            )
            size = replace(size, slots=SLOTS)
        files, leaving = _prepare(root, size, ports)
        check_ports(*(_with_ports(settings, each) for each in files.brokers.values()))
        await _Cluster(settings, files, leaving).run(size, restart=restart)


def _with_ports(settings: Settings, ports: Mapping[str, int]) -> Settings:
    """Return the settings with the ports that cluster.json has for one broker."""
    optional: dict[str, Any] = {
        name: ports.get(purpose, -1) for name, purpose in _OPTIONAL_PORTS.items()
    }
    return replace(settings, port=ports["client"], **optional)


def _mention_server(directory: Path) -> None:
    """Tell the user if this directory has a server, whose data the new cluster does not get."""
    if (directory / DATA_FILE).exists() or server_data.has_processes(directory):
        output.note(
            f"this is a new, empty cluster. With --data-dir {directory}, the server there becomes a cluster with its data"
        )


def _prepare(
    root: Path, size: ClusterSize, ports: Mapping[str, int]
) -> tuple[ClusterFiles, list[str]]:
    """Update cluster.json. Return the files of the brokers that start, and the names of the others.

    Those others stay in cluster.json until the meta service has forgotten them. `ports` has the
    ports that the user has set, by the name of the setting, whereas cluster.json has them by
    purpose.
    """
    existing = cluster_files.load(root) if (root / cluster_files.FILE).exists() else None
    known_brokers = len(existing.brokers) if existing else 0
    known_metas = len(existing.meta) if existing else 0
    nodes = size.nodes
    if nodes is None:
        nodes = known_brokers if existing else _DEFAULT_BROKERS
    metas = max(size.metas or 0, known_metas) or _DEFAULT_METAS
    files = cluster_files.prepare(
        root.resolve(), brokers=max(nodes, known_brokers), metas=metas, port=ports.get("port")
    )
    cluster_files.replace_ports_in_use(files, with_clients=ports.get("port") == 0)
    for name, purpose in _OPTIONAL_PORTS.items():
        cluster_files.assign_ports(files, purpose, ports.get(name))
    for name, purpose in _FIXED_PORTS.items():
        if ports.get(name, 0) > 0:
            cluster_files.assign_ports(files, purpose, ports[name])
    files.save()
    leaving = list(files.brokers)[nodes:]
    files.brokers = {name: each for name, each in files.brokers.items() if name not in leaving}
    return files, leaving


class _Cluster:
    """One run of the cluster."""

    def __init__(self, settings: Settings, files: ClusterFiles, leaving: list[str]) -> None:
        self._settings = settings
        self._files = files
        self._leaving = leaving

    async def run(self, size: ClusterSize, *, restart: bool) -> None:
        nodes = len(self._files.brokers) or _DEFAULT_BROKERS
        meta_flags = local_cluster.as_flags(
            {"slots": size.slots, "replication-factor": min(3, nodes), "min-in-sync": min(2, nodes)}
        )
        if size.metas is not None and size.metas < len(self._files.meta):
            await local_meta.shrink(self._files, size.metas, meta_flags)
        await local_cluster.run(
            self._files,
            meta_flags,
            restart=restart,
            on_ready=self._print_ready,
            on_meta_ready=self._on_meta_ready,
            broker_flags={
                name: self._flags(number, name) for number, name in enumerate(self._files.brokers)
            },
        )

    def _flags(self, number: int, broker: str) -> list[str]:
        """The flags of the broker with this number, from 0, that depend on the settings."""
        settings = self._settings
        ports = self._files.brokers[broker]
        flags: dict[str, object] = {"host": settings.host, "monitor-host": settings.monitor_host}
        flags |= {
            each.port.replace("_", "-"): ports.get(each.purpose, -1)
            for each in OPTIONAL_FOR_CLIENTS
        }
        if settings.monitor_port < 0:
            flags["monitor-port"] = -1
        for name in ("client", "ws", "kafka"):
            host, _, port = getattr(settings, f"{name}_advertise").rpartition(":")
            if host:
                flags[f"{name}-advertise"] = f"{host}:{int(port) + number}"
        return local_cluster.as_flags(flags)

    async def _on_meta_ready(self) -> None:
        """Make the changes that need the meta service, and must precede the brokers' start."""
        files = self._files
        root = files.root
        settings = replace(self._settings, data_dir=str(root))
        await local_cluster.forget_drained(files, self._leaving)
        async with local_cluster.meta_client(files) as client:
            await local_cluster.wait_until_created(client)
            await local_meta.add_missing(files)
            if (root / DATA_FILE).exists():
                output.note(f"the server in {root} becomes {FIRST_BROKER}, with all its data")
                await adoption.adopt(settings, client)
                directory_kinds.finish_conversion(root)
            if warning := await copied_acl.offer_users(settings, client):
                output.note(warning)

    async def _print_ready(self, _: local_cluster.Brokers) -> None:
        files = self._files
        settings = self._settings
        urls = {
            name: f"nats://{_address(settings.host, ports['client'])}"
            for name, ports in files.brokers.items()
        }
        for name, url in urls.items():
            output.line("  ".join([name, url, *self._other_urls(name)]))
        if (files.root / FIRST_BROKER / server_data.GROWTH_FILE).exists() and len(urls) > 1:
            output.note(
                "the other brokers now copy the data; `mq9 cluster status` shows how far they are"
            )
        servers = ",".join(urls.values()) or "-"
        addresses = ",".join(files.meta_addresses)
        # `--detach` waits for this line.
        output.line(f"mq9 {__version__} cluster ready {servers} meta={addresses} data={files.root}")
        sys.stdout.flush()
        if urls and settings.monitor_port >= 0:
            print_login_link(files.root / FIRST_BROKER)

    def _other_urls(self, broker: str) -> list[str]:
        """Return the URLs of a broker's other listeners as `label=URL`, as in its ready line."""
        settings = self._settings
        ports = self._files.brokers[broker]
        printed = [each for each in LISTENERS if each.label and each.purpose in ports]
        if settings.monitor_port < 0:
            printed.remove(MONITOR)
        return [f"{each.label}={_url(each, settings, ports[each.purpose])}" for each in printed]


def _url(listener: Listener, settings: Settings, port: int) -> str:
    address = _address(getattr(settings, listener.host), port)
    if not listener.scheme:
        return address
    has_tls = bool(settings.tls_cert and listener.clients)
    return f"{listener.scheme}{'s' if has_tls else ''}://{address}"


def _address(host: str, port: int) -> str:
    return host_port(HOST if host in WILDCARDS else host, port)
