"""The directory of a local cluster: its processes, their ports and their shared secrets.

Both `mq9 cluster up` and `mq9 server --workers` use this layout:

    DIR/cluster.json     Names and ports. `mq9 cluster ... --data-dir DIR` reads the addresses of
                         the meta nodes from it.
    DIR/token, secret    Created once, and readable only by the owner. The processes get them in
                         the environment, not as arguments.
    DIR/lock             Locked by the process that runs the cluster. It contains its process id.
    DIR/NAME, NAME.log   The data and the log of each process.
"""

import contextlib
import fcntl
import json
import os
import random
import secrets
import socket
from collections.abc import Container, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Final

from broker_node.storage.directory import make_directory, sync_directory
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX
from mq9.common.files.backups import check_no_backup, check_no_restore
from mq9.common.files.disk import sync_file
from mq9.common.files.text_files import read_bytes, read_text
from mq9.errors import error

HOST: Final = "127.0.0.1"
# Free ports are chosen here, below those that Linux (32768) and others (49152) use for outgoing
# connections. A stored port in this range counts as chosen automatically.
PORTS: Final = range(20_000, 32_000)
FILE: Final = "cluster.json"
DEFAULT_DIRECTORY: Final = "mq9-cluster"
FIRST_BROKER: Final = "broker1"
DEFAULT_PORT: Final = 4222  # For clients.
VERSION: Final = 1  # The format of cluster.json. `load` rejects other versions.
_PORTS_PER_PROCESS: Final = 3


def broker_names(count: int) -> list[str]:
    """The names of the brokers."""
    return [f"broker{number}" for number in range(1, count + 1)]


@dataclass(slots=True)
class ClusterFiles:
    """The content of the directory.

    `meta` and `brokers` contain the ports of each process, by its name and their purpose.
    """

    root: Path
    meta: dict[str, dict[str, int]] = field(default_factory=dict)
    brokers: dict[str, dict[str, int]] = field(default_factory=dict)
    is_shared: bool = False  # The brokers are the workers of one server, and share its port.

    @property
    def meta_addresses(self) -> list[str]:
        return [f"{HOST}:{ports['api']}" for ports in self.meta.values()]

    @property
    def ports(self) -> set[int]:
        """All ports of its processes."""
        return {
            port
            for ports in (*self.meta.values(), *self.brokers.values())
            for port in ports.values()
        }

    @property
    def client_urls(self) -> dict[str, str]:
        return {name: f"nats://{HOST}:{ports['client']}" for name, ports in self.brokers.items()}

    def secret(self, name: str) -> str:
        """The secret `name`. The first call creates it."""
        path = self.root / name
        try:
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
                file.write(secrets.token_urlsafe(32))
        except FileExistsError:
            pass
        return read_text(path, SECRET_FILE_BYTES_MAX).strip()

    def save(self) -> None:
        """Replace cluster.json atomically."""
        draft = self.root / f"{FILE}.new"
        content = {
            "version": VERSION,
            "meta": self.meta,
            "brokers": self.brokers,
            "is_shared": self.is_shared,
        }
        with _disk_errors(draft), draft.open("w") as file:
            file.write(json.dumps(content, indent=2) + "\n")
            file.flush()
            sync_file(file.fileno())
        draft.replace(self.root / FILE)
        sync_directory(self.root)


def load(root: Path) -> ClusterFiles:
    """The files of an existing cluster.

    Raises INVALID_REQUEST if there is none, or if another release created it.
    """
    path = root / FILE
    try:
        content: dict[str, Any] = json.loads(read_bytes(path))
        if content["version"] != VERSION:
            raise error(
                "INVALID_REQUEST",
                reason=f"{path} has version {content['version']}, which needs another release",
            )
        return ClusterFiles(
            root, content["meta"], content["brokers"], content.get("is_shared", False)
        )
    except FileNotFoundError:
        raise error(
            "INVALID_REQUEST",
            reason=f"{root} has no cluster; `mq9 cluster up --data-dir {root}` creates one",
        ) from None
    except (OSError, ValueError, KeyError, TypeError) as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read {path}: {failure!r}") from failure


def prepare(
    root: Path, *, brokers: int, metas: int, port: int | None, is_shared: bool = False
) -> ClusterFiles:
    """Create or extend the files for a cluster of this size.

    `port` is the port of the first broker, or of all if `is_shared`; 0 selects free ports, and None
    keeps those of an existing cluster.

    Raises INVALID_REQUEST if the existing cluster has more brokers or more meta nodes.
    """
    make_directory(root)
    files = load(root) if (root / FILE).exists() else ClusterFiles(root, is_shared=is_shared)
    _check_size(files, brokers=brokers, metas=metas, is_shared=is_shared)
    if port and not is_shared:  # For example, the cluster is a copy that runs beside the original.
        for number, ports in enumerate(files.brokers.values()):
            ports["client"] = port + number
    if port is None:
        port = _first_client_port(files)
    needed = _PORTS_PER_PROCESS * (metas + brokers) + 1  # One more can become the shared port.
    free = iter(_free_ports(needed, excluded=files.ports))
    if is_shared:
        port = port or next(free)
        for ports in files.brokers.values():
            ports["client"] = port
    for number in range(1, metas + 1):
        files.meta.setdefault(
            f"meta{number}", {"api": next(free), "raft": next(free), "monitor": next(free)}
        )
    for number, name in enumerate(broker_names(brokers)):
        step = 0 if is_shared else number
        client = port + step if port else next(free)
        files.brokers.setdefault(
            name, {"client": client, "peer": next(free), "monitor": next(free)}
        )
    for name in ("token", "secret"):
        files.secret(name)
    files.save()
    return files


def _check_size(files: ClusterFiles, *, brokers: int, metas: int, is_shared: bool) -> None:
    """Raise INVALID_REQUEST if the existing cluster is of the other kind, or is larger."""
    if files.is_shared != is_shared:
        owner = "mq9 server --workers" if files.is_shared else "mq9 cluster up"
        raise error(
            "INVALID_REQUEST",
            reason=f"{files.root} is the directory of `{owner}`; use another --data-dir",
        )
    if len(files.meta) > metas:
        raise error(
            "INVALID_REQUEST",
            reason=f"the cluster in {files.root} has {len(files.meta)} meta nodes",
        )
    if len(files.brokers) > brokers:
        reason = f"the cluster in {files.root} has {len(files.brokers)} brokers; use `mq9 cluster drain` to remove one"
        raise error("INVALID_REQUEST", reason=reason)


def _first_client_port(files: ClusterFiles) -> int:
    """Return the client port of the first broker, from which those of new brokers follow.

    The result is 0 if that port was chosen automatically, so that new brokers get free ports too.
    """
    has_ports = FIRST_BROKER in files.brokers and not files.is_shared
    first = files.brokers[FIRST_BROKER]["client"] if has_ports else DEFAULT_PORT
    return 0 if first in PORTS else first


def assign_ports(files: ClusterFiles, purpose: str, first: int | None) -> None:
    """Give the brokers consecutive ports for an optional `purpose`. The caller saves the files.

    `first` is that of the first broker; 0 selects free ports, -1 removes them, and None keeps those
    of an existing cluster.
    """
    keeps_existing = first is None
    if first is None:  # A new broker continues the ports of the others.
        stored = files.brokers.get(FIRST_BROKER, {}).get(purpose, -1)
        first = 0 if stored in PORTS else stored
    for number, ports in enumerate(files.brokers.values()):
        if first < 0:
            ports.pop(purpose, None)
        elif keeps_existing and purpose in ports:
            continue
        elif first == 0:
            [ports[purpose]] = _free_ports(1, excluded=files.ports)
        else:
            ports[purpose] = first + number


def replace_ports_in_use(files: ClusterFiles, *, with_clients: bool) -> None:
    """Replace each port that another program has taken since the cluster was stopped.

    The processes tell each other their addresses at each start. Pass `with_clients` to include the
    ports of clients, if the user has not chosen them.
    """
    purposes = {"api", "raft", "peer", "monitor"}
    if with_clients:
        purposes.add("client")
    for ports in (*files.meta.values(), *files.brokers.values()):
        for purpose in purposes & ports.keys():
            if not _is_free(ports[purpose]):
                [ports[purpose]] = _free_ports(1, excluded=files.ports)
    files.save()


def _free_ports(count: int, excluded: Container[int] = ()) -> list[int]:
    """Unused ports that are not in `excluded`.

    cluster.json keeps them, because the other processes expect a restarted process at the same
    address.

    Ports for outgoing connections are excluded: one of them could be in use when a process
    restarts.
    """
    free: list[int] = []
    for port in random.sample(PORTS, len(PORTS)):
        if port in excluded or not _is_free(port):
            continue
        free.append(port)
        if len(free) == count:
            return free
    raise error("UNAVAILABLE", reason=f"there are no {count} free ports on {HOST}")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        # As for a server, connections that have ended do not matter.
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return False
    return True


@contextlib.contextmanager
def _disk_errors(path: Path) -> Iterator[None]:
    """Raise STORAGE_FAILED for a file that cannot be written."""
    try:
        yield
    except OSError as failure:
        raise error("STORAGE_FAILED", reason=f"{path}: {failure.strerror}") from failure


def lock(root: Path) -> IO[str]:
    """Lock the directory until the returned file is closed; create it if it does not exist.

    Raises INVALID_REQUEST if another process has locked it, and STORAGE_FAILED if it is not
    writable.
    """
    check_no_backup(root)
    make_directory(root)
    check_no_restore(root)
    with _disk_errors(root / "lock"):
        file = (root / "lock").open("a+")
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        file.seek(0)
        owner = file.read().strip()
        file.close()
        reason = f"the cluster in {root} is already running, as process {owner}; to change it, stop it first"
        raise error(
            "INVALID_REQUEST", reason=f"{reason}: `mq9 cluster down --data-dir {root}`"
        ) from None
    with _disk_errors(root / "lock"):
        file.truncate(0)
        file.write(f"{os.getpid()}\n")
        file.flush()
    return file


def lock_owner(root: Path) -> int | None:
    """Return the id of the process that runs the cluster of this directory, or None."""
    with contextlib.suppress(FileNotFoundError, ValueError), (root / "lock").open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except OSError:
            return int(file.read())
    return None


def running_here() -> str:
    """The default directory of `mq9 cluster up`, if a cluster runs in it; else empty."""
    with contextlib.suppress(OSError):
        return DEFAULT_DIRECTORY if lock_owner(Path(DEFAULT_DIRECTORY)) is not None else ""
    return ""
