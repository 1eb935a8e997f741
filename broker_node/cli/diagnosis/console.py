"""`mq9 console`: prints the link to the web console, for the operator of this machine.

The link has a code for the operator key in the broker's data directory. A script may use its link
again, so with --json the link has the key itself. Unless --data-dir asks for it, the command prints
neither a code nor the key if the options or variables name another server.
"""

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import Json, Server, Session, command
from mq9.cli.common.parameters import connection_option, empty_by_default, option
from mq9.errors import error

app = click.Group()

TIMEOUT_S: Final = 5.0
_DIRECTORY: Final = Path("mq9-data")
_DEFAULT_MONITOR: Final = "http://127.0.0.1:8222"


@dataclass(frozen=True, slots=True, kw_only=True)
class ConsoleSession:
    """The options that select the broker."""

    server: Server = ""
    data_dir: Annotated[
        Path | str,
        connection_option(
            env="MQ9_DATA_DIR",
            help="The broker's data directory; default: mq9-data.",
            callback=empty_by_default,
        ),
    ] = _DIRECTORY
    monitor: Annotated[
        str,
        connection_option(
            env="MQ9_MONITOR", help="Its monitoring URL, if this machine must use a different one."
        ),
    ] = ""
    json: Json = False


@command(app, "console")
def console(
    session: ConsoleSession,
    key: Annotated[
        bool, option(help="Print only the key, which is a token for other commands.")
    ] = False,
    permanent: Annotated[
        bool,
        option(
            envvar="MQ9_PERMANENT_LINK",
            show_envvar=True,
            help="Put the operator key into the link, as --json does: keep it secret.",
        ),
    ] = False,
) -> None:
    """Print a link to the web console.
    With the data directory, it logs in as the operator, once.
    """
    root = Path(session.data_dir or _running_cluster() or _running_elsewhere(session) or _DIRECTORY)
    # In a local cluster, the first worker serves the monitoring pages.
    data_dir = root / "broker1" if (root / "cluster.json").exists() else root
    if key:
        secret = _operator_key(data_dir)
        if session.server and not session.data_dir:
            _check_own_servers(session.server, root)
        output.result({"key": secret}, secret, as_json=session.json)
        return
    link = _link(session, root, data_dir, is_permanent=permanent or session.json)
    output.result({"url": link}, link, as_json=session.json)


def _check_own_servers(servers: str, root: Path) -> None:
    """Raise INVALID_REQUEST if a command with these URLs could send the key to another server."""
    from broker_node.cli.diagnosis.own_brokers import is_foreign  # noqa: PLC0415
    from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help needs neither

    for endpoint in endpoints(servers):
        if is_foreign(endpoint, root, TIMEOUT_S):
            reason = f"{endpoint} is not the broker of {root}; name its directory with --data-dir"
            raise error("INVALID_REQUEST", reason=reason)


def _link(session: ConsoleSession, root: Path, data_dir: Path, *, is_permanent: bool) -> str:
    """Return the link to the console. `data_dir` is `root`, or its first broker in a cluster."""
    from broker_node.cli.diagnosis.own_brokers import directory_at  # noqa: PLC0415
    from mq9.access.operator_key import login_link, monitor_of  # noqa: PLC0415  # for --help

    given = session.monitor.partition(",")[0].rstrip("/")
    monitor = given or monitor_of(data_dir) or _DEFAULT_MONITOR
    if not session.data_dir:
        if not (given or session.server):
            _check_data_directory(data_dir)
        named = given or _monitor_of_server(session) or monitor
        owner = directory_at(named, root, TIMEOUT_S)
        if owner is None:
            advice = "log in, or name the data directory of this broker with --data-dir"
            return _link_without_key(named, advice)
        if given:
            data_dir = owner
    is_demanded = bool(given and session.data_dir)
    if not is_demanded and _has_lost_its_port(data_dir, monitor_of(data_dir)):
        return _link_without_key(monitor, f"the broker of {data_dir} has stopped; see --data-dir")
    try:
        return login_link(data_dir, monitor, _operator_key(data_dir), is_permanent=is_permanent)
    except OSError as failure:
        return _link_without_key(monitor, f"{failure}; log in with that of `mq9 console --key`")


def _link_without_key(monitor: str, reason: str) -> str:
    output.note(f"the link has no key: {reason}")
    return f"{monitor}/console/"


def _running_cluster() -> str:
    """Return the directory of the cluster that runs here, if any. Windows never has one."""
    if os.name == "nt":
        return ""
    from broker_node.maintenance.cluster_files import running_here  # noqa: PLC0415  # needs a Unix system

    return running_here()


def _running_elsewhere(session: ConsoleSession) -> Path | None:
    """Return the directory of this user's broker at the URL, unless this directory has data."""
    if os.name == "nt" or _DIRECTORY.exists():
        return None
    from mq9.access.local_servers import announced  # noqa: PLC0415  # needs a Unix system
    from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help needs neither
    from mq9.common.config.settings import is_local  # noqa: PLC0415

    broker = endpoints(session.server or Session().server)[0]
    if session.monitor or not is_local(broker.host):
        return None
    return next(iter(announced(broker.port)), None)


def _has_lost_its_port(data_dir: Path, monitor: str) -> bool:
    """Return whether a broker has stopped, and another program would get the key of its link."""
    if os.name == "nt" or not monitor:
        return False
    import socket  # noqa: PLC0415  # --help needs none of these
    from urllib.parse import urlsplit  # noqa: PLC0415

    from mq9.access.local_servers import ID_FILE, running_id  # noqa: PLC0415

    # Without that file, nothing shows whether a broker runs.
    if not os.access(data_dir / ID_FILE, os.R_OK) or running_id(data_dir):
        return False
    url = urlsplit(monitor)
    with suppress(OSError), socket.create_connection((url.hostname, url.port or 0), TIMEOUT_S):
        return True
    return False


def _monitor_of_server(session: ConsoleSession) -> str:
    """Return the monitoring URL of the first server; empty without --server."""
    from mq9.cli.common.other_ports import endpoints  # noqa: PLC0415  # --help does not need it

    return endpoints(session.server)[0].monitor(TIMEOUT_S) if session.server else ""


def _check_data_directory(data_dir: Path) -> None:
    if not (data_dir / "data.mdb").exists():
        raise error(
            "INVALID_REQUEST",
            reason=f"{data_dir} is not the data directory of a broker; see --data-dir",
        )


def _operator_key(data_dir: Path) -> str:
    from mq9.access.operator_key import read_or_create  # noqa: PLC0415  # --help does not need it

    _check_data_directory(data_dir)
    try:
        return read_or_create(data_dir)
    except OSError as failure:
        raise error("INVALID_REQUEST", reason=f"cannot read the operator key: {failure}") from None
