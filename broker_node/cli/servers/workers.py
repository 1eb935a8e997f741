"""`mq9 server --workers N`: several brokers behind one port, so that they use N processors.

They are a cluster without replicas: each worker stores the messages of some mailboxes, and forwards
the requests for others. The kernel distributes the connections. A worker that dies is started
again.

Each start can have another N. The workers that exist start first, and lead all slots. Then new
workers get their share of them, or the workers that are not needed hand over theirs and are
removed. The directory of a single broker becomes that of the first worker, so this is the same
case.
"""

import asyncio
import os
import shutil
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, fields, replace
from pathlib import Path
from typing import Final

from broker_node.access.rules.policy import Policy
from broker_node.cli.clusters import local_cluster
from broker_node.cli.clusters.cluster_session import change_cluster
from broker_node.cli.servers.directory_kinds import check_directory
from broker_node.clients.lame_duck import is_set
from broker_node.cluster.membership import copied_acl, protection, server_data
from broker_node.cluster.membership.first_broker import set_users
from broker_node.maintenance import cluster_files
from broker_node.maintenance.stopped_stores import convert_for_workers
from broker_node.process.ready import other_addresses
from meta_service.api.v1 import meta_pb2 as meta
from mq9 import __version__
from mq9.access.operator_key import print_login_link
from mq9.cli.common import output
from mq9.common.config.limits import SLOTS
from mq9.common.config.listeners import OPTIONAL_FOR_CLIENTS, WEBSOCKET
from mq9.common.config.settings import Settings, check_access, env, flag, host_port
from mq9.errors import Mq9Error, error
from mq9.lmdb_format.lmdb_file import DATA_FILE

_META_FLAGS: Final = local_cluster.as_flags(
    {
        "slots": SLOTS,
        "replication-factor": 1,
        "min-in-sync": 1,
        "monitor-host": cluster_files.HOST,  # The variables of the image name all addresses.
    }
)
_POLL_S: Final = 0.2


def run(settings: Settings) -> None:
    """Run the workers until SIGTERM or SIGINT. Raises an Mq9Error if they cannot start."""
    _check(settings)
    _check_access_file(settings)
    root = Path(settings.data_dir).absolute()
    check_directory(root, settings)
    _export_settings(settings)
    with cluster_files.lock(root):
        has_single_broker = (root / DATA_FILE).exists()
        if has_single_broker:
            # Before the conversion, a single server can still use the data. Without the flag,
            # later starts would not notice that the file has changed.
            protection.check_start(root, settings.access_file)
            if not protection.users_for_cluster(root, settings) and settings.access_file:
                protection.require_credentials(settings, settings.access_file)
            _convert(root, settings.port)
        asyncio.run(_Workers(replace(settings, data_dir=str(root)), root).run())


def _export_settings(settings: Settings) -> None:
    """Put the workers' settings into the environment, because other users can see arguments."""
    values = {field.name: getattr(settings, field.name) for field in fields(Settings)}
    for name in ("lame_duck_grace_s", "lame_duck_close_s"):
        # Otherwise the workers would wait for clients that have no other broker.
        if not is_set(settings, name):
            del values[name]
    os.environ.update({env(name): str(value) for name, value in values.items()})
    os.environ[env("reuse_port")] = "true"
    for name in ("workers", "metrics_port", "access_file", "first_broker", "server_dir"):
        os.environ.pop(env(name), None)


def _check(settings: Settings) -> None:
    """Raise INVALID_REQUEST for settings that need a single broker."""
    # Of the optional ports, only --ws-port may be 0, because the workers tell each other that port.
    shared = [each.port for each in OPTIONAL_FOR_CLIENTS if each is not WEBSOCKET]
    unusable = [
        f"{flag(name)} 0 (any free port)" for name in shared if getattr(settings, name) == 0
    ]
    if settings.node_id:
        unusable.append("--node-id")
    if settings.storage != "lmdb":
        unusable.append("--storage memory")
    if unusable:
        reason = f"{unusable[0]} needs a single broker, and {settings.data_dir} is for workers (--workers)"
        raise error("INVALID_REQUEST", reason=reason)


def _check_access_file(settings: Settings) -> None:
    """Raise INVALID_REQUEST if --access-file is a pipe, is wrong, or is the only protection."""
    if not settings.access_file:
        return
    if Path(settings.access_file).is_fifo():  # Its second reader would get an empty ACL.
        reason = f"--access-file must be a file, but {settings.access_file} is a pipe"
        raise error("INVALID_REQUEST", reason=reason)
    Policy(server_data.read_users(settings.access_file))
    try:
        check_access(replace(settings, access_file="", node_id=cluster_files.FIRST_BROKER))
    except Mq9Error as failure:
        reason = f"workers read --access-file only when they start for the first time. So they need more: {failure.text}"
        raise error("INVALID_REQUEST", reason=reason) from None


def _convert(root: Path, port: int) -> None:
    """Make the data of a single broker that of the first worker.

    If this is interrupted, the next start continues.
    """
    folder = root / cluster_files.FIRST_BROKER
    if (folder / DATA_FILE).exists():
        raise error(
            "INVALID_REQUEST",
            reason=f"{root} has the data of a single broker ({DATA_FILE}) and that of workers: move one away",
        )
    convert_for_workers(root, output.note)
    cluster_files.prepare(root, brokers=1, metas=1, port=port, is_shared=True)
    server_data.move_store(root, folder)


class _Workers:
    """The running workers."""

    def __init__(self, settings: Settings, root: Path) -> None:
        """Prepare the files of the workers."""
        self._settings = settings
        self._root = root
        is_new = not (root / cluster_files.FILE).exists()
        # The existing workers start first, and `_on_ready` adjusts their number.
        count = settings.workers if is_new else len(cluster_files.load(root).brokers)
        self._files = self._prepare(count, settings.port)
        cluster_files.replace_ports_in_use(self._files, with_clients=False)
        first = self._files.brokers[cluster_files.FIRST_BROKER]
        first.update(monitor=settings.monitor_port, metrics=settings.metrics_port)
        self._port = first["client"]
        self._client = local_cluster.meta_client(self._files)

    def _prepare(self, workers: int, port: int) -> cluster_files.ClusterFiles:
        return cluster_files.prepare(
            self._root, brokers=workers, metas=1, port=port, is_shared=True
        )

    async def run(self) -> None:
        """Run until SIGTERM or SIGINT."""
        flags = {name: ["--host", self._settings.host] for name in self._files.brokers}
        flags[cluster_files.FIRST_BROKER] += ["--monitor-host", self._settings.monitor_host]
        async with self._client:
            await local_cluster.run(
                self._files,
                _META_FLAGS,
                on_meta_ready=self._load_access,
                on_ready=self._on_ready,
                restart=True,
                broker_flags=flags,
            )

    async def _load_access(self) -> None:
        """Copy the access document of a single broker to the cluster, before a client connects."""
        await local_cluster.wait_until_created(self._client)
        has_acl = bool((await self._client.view()).config.access)
        if not has_acl and (users := protection.users_for_cluster(self._root, self._settings)):
            await set_users(self._client, users, "")
        for name in (server_data.CARRIED_FILE, server_data.ACCESS_PATH_FILE):
            (self._root / name).unlink(missing_ok=True)
        if warning := await copied_acl.offer_users(self._settings, self._client):
            output.note(warning)

    async def _on_ready(self, brokers: local_cluster.Brokers) -> None:
        """Adjust the number of workers and print the ready line, once all slots have a leader."""
        wanted = cluster_files.broker_names(self._settings.workers)
        # An earlier run may have begun to remove a worker that is wanted again.
        for broker in (await self._client.view()).brokers:
            if broker.drain and broker.id in wanted:
                await change_cluster(self._client, drain={"node": broker.id, "cancel": True})
        if any(name not in brokers for name in wanted):
            await self._add_missing(brokers)
        self._print_ready()
        surplus = [name for name in reversed(brokers) if name not in wanted]
        await self._remove(surplus, brokers)

    async def _add_missing(self, brokers: local_cluster.Brokers) -> None:
        """Start the workers that do not exist yet, and add them to `brokers`."""
        files = self._prepare(self._settings.workers, self._port)
        new = [
            local_cluster.SupervisedProcess(plan, restart=True)
            for plan in local_cluster.broker_plans(files, self._settings.host)
            if plan.name not in brokers
        ]
        brokers.update({process.name: process for process in new})
        await local_cluster.start(new)

    def _print_ready(self) -> None:
        url = f"nats://{host_port(self._settings.host, self._port)}"
        ports = {
            name: port
            for name, port in asdict(self._settings).items()
            if name.endswith("_port") and port > 0
        }
        others = other_addresses(self._settings, ports)
        output.line(
            f"mq9 {__version__} ready {url} workers={self._settings.workers} data={self._root}{others}"
        )
        sys.stdout.flush()
        if self._settings.monitor_port >= 0:
            print_login_link(self._root / cluster_files.FIRST_BROKER)

    async def _remove(self, names: list[str], brokers: local_cluster.Brokers) -> None:
        """Remove these workers. The server is ready, so a failure here must not stop it."""
        # All are drained first, so that no data moves to a worker that leaves too.
        for name in names:
            with _reporting_failed_removal(name):
                await change_cluster(self._client, drain={"node": name})
        for name in names:
            with _reporting_failed_removal(name):
                await self._remove_drained(name, brokers[name])

    async def _remove_drained(self, name: str, process: local_cluster.SupervisedProcess) -> None:
        """Wait until the others have the data of a worker, stop it, and delete its directory."""
        await self._wait_while(local_cluster.has_slots, name)
        await process.stop()
        await self._wait_while(_is_registered, name)
        await change_cluster(self._client, forget={"node": name})
        files = cluster_files.load(self._root)
        del files.brokers[name]
        files.save()
        shutil.rmtree(self._root / name)
        local_cluster.report(f"{name} has handed over its mailboxes, and is removed")

    async def _wait_while(self, is_busy: Callable[[meta.Delta, str], bool], name: str) -> None:
        # This process gets no event for such a change, so it polls.
        while is_busy(await self._client.view(), name):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)


@contextmanager
def _reporting_failed_removal(name: str) -> Iterator[None]:
    try:
        yield
    except (Mq9Error, OSError) as failure:
        local_cluster.report(f"{name} cannot be removed completely: {failure}")


def _is_registered(view: meta.Delta, name: str) -> bool:
    return any(broker.id == name and broker.state != meta.FENCED for broker in view.brokers)
