"""A broker or a cluster with the data of a model, and one user's ways to reach it."""

from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from tests.bounds.model import WAIT_S, Model, seeded
from tests.cli.conftest import Cli
from tests.cluster.cluster_server import ClusterServer
from tests.protocols.http.client import Http
from tests.support.server import ServerProcess
from tests.support.tenants import key_of, tenant_lines, user_line, write_document

TENANT: Final = "shop"
OPERATOR: Final = "olga"
_DOCUMENT: Final = (
    *tenant_lines(TENANT),
    user_line(OPERATOR, TENANT).replace(f" groups=tenant:{TENANT}", ""),
    f"{OPERATOR} may send, receive, manage >",
    f"{OPERATOR} may receive, manage $agents.>",
    f"{OPERATOR} may manage $mailboxes.>",
    f"{OPERATOR} may receive $agents",
    f"{OPERATOR} may receive $mailboxes",
)
_numbers = count()


def new_name() -> str:
    """Return a name for a group or a mailbox that no other test uses."""
    return f"own{next(_numbers)}"


@dataclass(frozen=True)
class Site:
    """The model, and a connection of each kind."""

    model: Model
    client: mq9.Client
    console: mq9.Client  # It uses the WebSocket of the web console.
    cli: Cli
    http: Http
    monitor: Http
    monitor_of_operator: Http  # The monitoring pages show no names to a tenant.
    tenant: str

    def printed(self, *arguments: object) -> list[Any]:
        """Run a command that must succeed, and return its JSON lines."""
        return self.cli.ok(*map(str, arguments), "--json").json_lines


@pytest.fixture(scope="module", params=["server", "server-tenant", "cluster", "cluster-tenant"])
def deployment(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@contextmanager
def started(deployment: str, directory: Path, **settings: Any) -> Iterator[ServerProcess]:
    """Run a server or a cluster, and yield the broker to which all clients connect."""
    kind = ClusterServer if deployment.startswith("cluster") else ServerProcess
    server = kind(directory, **settings).start()
    try:
        yield server.cluster.running[0] if isinstance(server, ClusterServer) else server
    finally:
        server.stop()
        server.check_log()


@pytest.fixture(scope="module")
def entrance(deployment: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp(deployment)
    access = write_document(directory / "access", _DOCUMENT)
    with started(deployment, directory, access_file=access, http_port=0, monitor_port=0) as broker:
        yield broker


@pytest.fixture(scope="module")
async def site(deployment: str, entrance: ServerProcess) -> AsyncIterator[Site]:
    tenant = TENANT if deployment.endswith("tenant") else ""
    key = key_of(tenant or OPERATOR)
    options: dict[str, Any] = {"token": key, "tenant": tenant or None, "timeout_s": WAIT_S}
    cli = Cli(entrance.url)
    cli.env |= {"MQ9_TOKEN": key, "MQ9_TENANT": tenant, "MQ9_TIMEOUT": f"{WAIT_S}s"}
    console_url = f"ws://{entrance.host}:{entrance.ready.monitor_port}/console/connect"
    async with (
        mq9.connect(entrance.url, **options) as client,
        mq9.connect(console_url, **options) as console,
    ):
        model = Model(client, seeded(deployment))
        await model.fill()
        http = Http(entrance.values["http_port"], key)
        monitor = Http(entrance.ready.monitor_port, key)
        of_operator = Http(entrance.ready.monitor_port, key_of(OPERATOR))
        yield Site(model, client, console, cli, http, monitor, of_operator, tenant)
