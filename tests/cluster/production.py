"""A cluster as in production: with all kinds of secrets, behind HAProxy, and under load.

    async with production(tmp_path) as site:
        await some_operation(site)
        await site.wait_for_progress()

At the end, no application may have seen an error or lost a message, and all slots must be fully
replicated. An operation is a function of the `ProductionDeployment`, as in losses.py and
rotations.py.
"""

import asyncio
import os
import re
import secrets
import ssl
import urllib.error
import urllib.request
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

import nkeys

from tests.cli import forked
from tests.cluster.applications import DEADLINE_S, Application
from tests.cluster.processes import SETTLE_S, SecureCluster
from tests.deploy.balancers import balancing
from tests.meta.cluster import until
from tests.support.awkward_s3 import awkward_store
from tests.support.certificates import Authority, SecretVolume
from tests.support.embedding_service import EmbeddingService
from tests.support.http_service import serving
from tests.support.issuer import Issuer
from tests.support.ports import free_ports
from tests.support.s3 import BUCKET
from tests.support.server import HOST, ServerProcess, environment

BROKERS: Final = 4  # three replicas can be rebuilt only if there is a fourth broker


def new_secret() -> str:
    return secrets.token_hex(16)


def new_nkey() -> tuple[str, str]:
    """The seed of a new NATS user, and its public key."""
    seed = nkeys.encode_seed(os.urandom(32), nkeys.PREFIX_BYTE_USER)
    return seed.decode(), nkeys.from_seed(bytearray(seed)).public_key.decode()


async def run_cli(*arguments: str, variables: dict[str, str], text: str = "", code: int = 0) -> str:
    """The output of `mq9`, with `text` as its input. If it must fail with `code`, its error."""
    exit_code, output, errors = await asyncio.to_thread(
        forked.run, arguments, text.encode(), variables, 2 * DEADLINE_S
    )
    assert exit_code == code, (output + errors).decode()
    return (errors if code else output).decode().strip()


def is_ready(monitor_port: int) -> bool:
    url = f"http://{HOST}:{monitor_port}/healthz?in-sync=true"
    try:
        urllib.request.urlopen(url, timeout=DEADLINE_S).close()
    except urllib.error.HTTPError as unavailable:
        unavailable.close()
        return False
    return True


class ProductionDeployment:
    """The cluster `us`, its peer `eu`, and one application for each kind of credentials."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.url = ""  # of the load balancer
        self.applications: dict[str, Application] = {}
        self.client_authority = Authority(directory / "client-authority", "clients")
        self.trusted_authorities = [self.client_authority]  # by the applications
        self.gateway_name = "gateway1.example.org"  # in the certificate of that application
        self.client_tls = SecretVolume(directory / "client-tls", self.client_authority.issue("us"))
        self.issuer = Issuer(directory)
        self.embedding_service = EmbeddingService(new_secret())
        self.peer = ServerProcess(
            directory / "eu",
            cluster_name="eu",
            peers="us",
            token=new_secret(),
            access_file=str(directory / "eu.access"),
            embedding="none",
        )
        # of all brokers; `configure_brokers` changes them
        self.settings: dict[str, Any] = {
            "token": new_secret(),
            "user": "operator",
            "password": new_secret(),
            **self.client_tls.settings(),
            "tls_verify": True,
            "client_advertise": "none",
            "webhook_networks": "localhost",
            "cluster_name": "us",
            **self.issuer.settings,
        }
        self.cluster = SecureCluster(directory, brokers=BROKERS, **self.settings)
        metas = self.cluster.metas
        # The first nodes keep these --members, also when the members change.
        members = ",".join(map(metas.member, metas.names))
        for name, port in zip(metas.names, free_ports(len(metas.names)), strict=True):
            metas.own_settings[name] = {"members": members, "monitor_port": port}

    def client_context(self, application: str = "") -> ssl.SSLContext:
        """The present TLS settings of an application. Only the gateway's name is a user's."""
        host = self.gateway_name if application == "certificate" else "client.example.org"
        pair = self.client_authority.issue(host, hosts=[host])
        trusted = "".join(each.cert.read_text() for each in self.trusted_authorities)
        context = ssl.create_default_context(cadata=trusted)
        context.load_cert_chain(pair.cert, pair.key)
        return context

    # --- What an operator does --------------------------------------------------------------------

    def configure_brokers(self, **changes: Any) -> None:
        """Change settings of all brokers, for their next start."""
        self.settings |= changes
        self.cluster._settings |= changes
        for broker in self.cluster.brokers.values():
            broker.values |= changes

    def export_to_brokers(self, **variables: str) -> None:
        """Set variables that are no settings of mq9, for the next start of all brokers."""
        for broker in self.cluster.brokers.values():
            broker._environment |= variables

    def configure_metas(self, **changes: Any) -> None:
        """Change settings of all meta nodes, for their next start."""
        self.cluster.metas._settings |= changes

    async def cli(self, *arguments: str, text: str = "", code: int = 0) -> str:
        """Run a command through the load balancer."""
        variables = environment({"token": self.settings["token"], **self.client_tls.settings()})
        options = ("--server", self.url, "--timeout", "30")
        return await run_cli(*arguments, *options, variables=variables, text=text, code=code)

    async def meta_cli(self, *arguments: str) -> str:
        """Run a command against the meta service."""
        metas = self.cluster.metas
        values = {f"cluster_{name}": path for name, path in self.cluster.secret.settings().items()}
        values |= {"meta": ",".join(metas.addresses), "cluster_token": metas._settings["token"]}
        return await run_cli(*arguments, "--timeout", "60", variables=environment(values))

    async def local_cli(self, *arguments: str | Path) -> str:
        """Run a command that needs no server."""
        return await run_cli(*map(str, arguments), variables=environment({}))

    async def peer_cli(self, *arguments: str) -> str:
        variables = environment({"token": self.peer.values["token"]})
        return await run_cli(*arguments, "--server", self.peer.url, variables=variables)

    @property
    def running_brokers(self) -> list[str]:
        return [name for name, broker in self.cluster.brokers.items() if broker.running]

    @property
    def running_metas(self) -> list[str]:
        return [name for name, each in self.cluster.metas.processes.items() if each.running]

    async def restart_all(self) -> None:
        """A rolling restart. All applications must make progress while each process is down."""
        for name in (*self.running_metas, *self.running_brokers):
            assert await asyncio.to_thread(self.cluster.process(name).stop) == 0
            await self.wait_for_progress()
            # A meta node would otherwise start with its previous environment.
            self.cluster.metas.processes.pop(name, None)
            await asyncio.to_thread(self.cluster.start, name)
            await self.wait_until_ready()

    async def wait_until_ready(self) -> None:
        """Wait as the manual says: for the readiness probe of each process."""
        metas = self.cluster.metas
        ports = {name: metas.own_settings[name]["monitor_port"] for name in self.running_metas}
        for name in self.running_brokers:
            ports[name] = self.cluster.brokers[name].ready.monitor_port
        for name, port in ports.items():
            await until(f"{name} to be ready", partial(asyncio.to_thread, is_ready, port), SETTLE_S)

    @asynccontextmanager
    async def reloading(self, names: list[str], line: str) -> AsyncIterator[None]:
        """The block changes files. Then wait until each of these processes logs `line`."""
        processes = [self.cluster.process(name) for name in names]
        before = {each: each.log.count(line) for each in processes}
        yield

        async def have_reloaded() -> bool:
            return all(each.log.count(line) > count for each, count in before.items())

        await until(f"the log line {line!r}", have_reloaded)

    async def wait_for_progress(self) -> None:
        for application in self.applications.values():
            await application.wait_for_progress()

    # --- Start and end ----------------------------------------------------------------------------

    async def start(self, stack: AsyncExitStack) -> None:
        await self._start_peer(stack)
        self._start_services(stack)
        await stack.enter_async_context(self.cluster)
        self._start_balancer(stack)
        for name, credentials in (await self._create_users()).items():
            mailbox = "load.peer@eu" if name == "peer" else f"load.{name}"
            tls = self.client_context(name)
            application = Application(self.url, mailbox, tls=tls, **credentials)
            await application.deploy()
            stack.push_async_callback(application.close)
            self.applications[name] = application
        for name in self.applications.keys() - {"peer"}:
            storage = {"storage": "archive"} if name == "archive" else {}
            await self.operator.command("MAILBOX.CREATE", {"name": f"load.{name}", **storage})

    async def _start_peer(self, stack: AsyncExitStack) -> None:
        await asyncio.to_thread(self.peer.start)
        stack.callback(self.peer.stop)
        peer_key = await self.peer_cli("user", "add", "us", "--key")
        await self.peer_cli("grant", "add", "us may send load.>")
        await self.peer_cli("mailbox", "create", "load.peer")
        self.configure_brokers(peers=f"eu={self.peer.url}", peer_key=peer_key)

    def _start_services(self, stack: AsyncExitStack) -> None:
        """Start the S3 store and the embedding service, to which the brokers send keys."""
        self.store, variables = stack.enter_context(awkward_store(self.directory / "s3"))
        self.export_to_brokers(**variables)
        self.configure_brokers(
            archive=f"s3://{BUCKET}/us",
            archive_after_s=0,
            archive_upload_after_s=0,
            archive_block=20,
        )
        port = stack.enter_context(serving(self.embedding_service.handle))
        (key,) = self.embedding_service.keys
        self.configure_brokers(
            embedding="http", embedding_url=f"http://{HOST}:{port}/v1", embedding_key=key
        )

    def _start_balancer(self, stack: AsyncExitStack) -> None:
        *three, (_, port, monitor_port) = [
            (HOST, each.port, each.ready.monitor_port) for each in self.cluster.running
        ]

        def add_fourth_broker(text: str) -> str:
            line = f"    server broker4 {HOST}:{port} port {monitor_port}"
            text, count = re.subn(r"server broker3 \S+ port \d+\n", rf"\g<0>{line}\n", text)
            assert count == 1
            return text

        balancer = balancing("haproxy", three, self.directory, edit=add_fourth_broker)
        self.url = f"tls://{HOST}:{stack.enter_context(balancer)[0]}"

    async def _create_users(self) -> dict[str, dict[str, str]]:
        """The credentials of the applications, by their names."""
        password = new_secret()
        key = await self.cli("user", "add", "planner", "--key")
        peer_sender = await self.cli("user", "add", "exporter", "--key")
        await self.cli("user", "add", "anna", "--new-password", text=password)
        seed, public_key = new_nkey()
        await self.cli("user", "add", "sensor", "--nkey", public_key)
        await self.cli("user", "add", "gateway", "--certificate", self.gateway_name)
        archivist = await self.cli("user", "add", "archivist", "--key")
        users = ("planner", "anna", "robot", "sensor", "gateway", "archivist")
        grants = [f"{user} may send load.>" for user in users]
        await self.cli("grant", "add", *grants, "exporter may send $peers.eu.load.>")
        return {
            "token": {"token": self.settings["token"]},
            "password": {"user": "operator", "password": self.settings["password"]},
            "apikey": {"token": key},
            "userpassword": {"user": "anna", "password": password},
            "oauth": {"token": self.issuer.token("robot", valid_s=3600)},
            "nkey": {"nkeys_seed_str": seed},
            "certificate": {},
            "peer": {"token": peer_sender},
            "archive": {"token": archivist},
        }

    @property
    def operator(self) -> Application:
        """An application that may do everything."""
        return self.applications["token"]

    async def check_replication(self) -> None:
        """Each slot has three running replicas in sync, and the operator sees no warning."""
        await self.cluster.settled(replicas=3)
        for slot in (await self.cluster.view()).slots:
            assert {*slot.isr} == {*slot.replicas} <= {*self.running_brokers}, slot
        assert (await self.meta_cli("check", "cluster")).startswith("cluster OK")

    async def check_messages(self) -> None:
        """Each acknowledged message is stored exactly once, and in order."""
        in_peer = Application(self.peer.url, "", token=self.peer.values["token"])
        await in_peer.deploy()
        try:
            for name, each in self.applications.items():
                reader = in_peer if name == "peer" else self.operator
                assert await reader.read(f"load.{name}", each.sent) == list(range(each.sent)), name
                assert not each.errors, name
                print(  # noqa: T201  # for `pytest -s`
                    f"{name}: {each.sent} messages, {each.retries} retries, "
                    f"longest request {each.longest_request_s:.1f} s"
                )
        finally:
            await in_peer.close()


@asynccontextmanager
async def production(directory: Path) -> AsyncIterator[ProductionDeployment]:
    site = ProductionDeployment(directory)
    async with AsyncExitStack() as stack:
        await site.start(stack)
        stopping = asyncio.Event()
        async with asyncio.TaskGroup() as load:
            for application in site.applications.values():
                load.create_task(application.run(stopping))
            await site.wait_for_progress()
            yield site
            await site.wait_for_progress()
            stopping.set()
        await site.check_replication()
        await site.check_messages()
