"""Real servers with a link over TCP: its setup, the mistakes in it, and exactly once while processes and the link fail."""

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import pytest

import mq9
from broker_node.access.rules.identities import new_api_key
from mq9.client.data.wire import send_item
from mq9.errors import DeliveryLost, UnavailableError
from tests.chaos.result import report
from tests.cli.conftest import Cli
from tests.cli.nats_credentials import NKEY, SEED
from tests.client.proxy import Proxy
from tests.cluster.load import pause
from tests.cluster.processes import Cluster
from tests.conftest import MakeServer
from tests.features.federation.linked_servers import (
    DOCUMENT,
    KEY,
    PATIENCE_S,
    TOKEN,
    eu_settings,
    next_message,
    status_when,
    us_settings,
)
from tests.meta.cluster import until
from tests.support.certificates import Authority
from tests.support.ports import free_ports
from tests.support.server import ServerProcess

LANES: Final = 4

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(600)]


@pytest.mark.slow
async def test_check_names_a_missing_link(start_server: MakeServer, tmp_path: Path) -> None:
    eu = start_server(monitor_port=0, **eu_settings(tmp_path))
    check = partial(asyncio.to_thread, Cli(None), "check", "server", "--monitor", eu.monitor_url)
    alone = await check("--warn-remote")
    assert alone.code == 0
    assert "there is no link to the cluster us (it has not dialed this cluster)" in alone.out
    async with await mq9.connect(eu.url, token=TOKEN) as client:
        await client.send("replies@us", "waits")
        await status_when(client, lambda status: status["waiting_messages"])
        assert [(await check()).code, (await check("--warn-remote")).code] == [0, 1]
        us = start_server(**us_settings(eu.url))
        await status_when(client, lambda status: status["connected"])
        assert (await check("--warn-remote")).code == 0
        us.kill()
        await status_when(client, lambda status: not status["connected"])
        assert (await check("--warn-remote")).code == 1


@pytest.mark.slow
async def test_link_through_tls_termination(start_server: MakeServer, tmp_path: Path) -> None:
    pair, eu = Authority(tmp_path / "ca").issue("balancer"), start_server(**eu_settings(tmp_path))
    async with Proxy(eu.port, tls=pair.server_context()) as balancer:
        us = start_server(
            **us_settings(balancer.url.replace("nats:", "tls:")), peer_ca=str(pair.ca)
        )
        async with (
            mq9.connect(us.url, token=TOKEN) as here,
            mq9.connect(eu.url, token=TOKEN) as there,
        ):
            await there.mailbox_create("orders")
            await here.send("orders@eu", "a lamp")
            assert (await next_message(there, "orders")).text == "a lamp"
        await asyncio.to_thread(us.stop)


@pytest.mark.slow
async def test_one_side_dials_with_tls_and_both_use_everything(
    start_server: MakeServer, tmp_path: Path
) -> None:
    pair = Authority(tmp_path / "ca").issue("eu")
    document = f"user us nkey={NKEY}\nus may send orders.>\nus may send translator\nus may receive $agents\n"
    eu = start_server(
        **eu_settings(tmp_path, document), tls_cert=str(pair.cert), tls_key=str(pair.key)
    )
    us = start_server(
        **us_settings(f"tls://127.0.0.1:{eu.port}") | {"peer_key": SEED, "peer_ca": str(pair.ca)}
    )
    async with (
        mq9.connect(us.url, token=TOKEN) as here,
        mq9.connect(eu.url, token=TOKEN, tls_ca=str(pair.ca)) as there,
    ):
        await there.mailbox_create("orders.in")
        await here.mailbox_create("planner")
        largest = random.randbytes(1024 * 1024 - 100)
        assert await here.send("orders.in@eu", largest) == -1
        await there.send("planner@us", largest)
        assert (
            (await next_message(there, "orders.in")).payload
            == (await next_message(here, "planner")).payload
            == largest
        )

        for client, name in ((there, "translator"), (there, "hidden"), (here, "local")):
            await client.agent_register(
                {"name": name, "mailbox": name, "description": "translates texts"}
            )
        assert [each["mailbox"] for each in await here.agent_discover("translates")] == ["local"]
        found = await here.agent_discover("translates", clusters=True)
        assert sorted(each["mailbox"] for each in found) == ["local", "translator@eu"]

        async def shout(text: str) -> str:
            return text.upper()

        async with there.work("translator", shout), here.work("local@us", shout):
            assert await (await here.submit("translator@eu", "there")).result() == "THERE"
            assert await (await there.submit("local@us", "here")).result() == "HERE"
        await asyncio.to_thread(eu.kill)
        found = await here.agent_discover("translates", clusters=True)
        assert ([each["name"] for each in found], found.partial) == (["local"], True)


@pytest.mark.long
async def test_certificate_proves_the_name_of_a_peer(
    start_server: MakeServer, tmp_path: Path
) -> None:
    authority = Authority(tmp_path / "ca")
    pair, own = authority.issue("eu"), authority.issue("us", hosts=["us.example.com"])
    (tmp_path / "us.pem").write_bytes(own.cert.read_bytes() + own.key.read_bytes())
    eu = start_server(
        **eu_settings(tmp_path, "user us certificate=us.example.com\n"),
        **pair.settings(),
        tls_verify=True,
    )
    certificates = {"peer_key": "", "peer_ca": str(pair.ca), "peer_cert": str(tmp_path / "us.pem")}
    us = start_server(**us_settings(f"tls://127.0.0.1:{eu.port}") | certificates)
    async with mq9.connect(us.url, token=TOKEN) as client:
        assert (await status_when(client, lambda status: status["connected"]))[
            "release"
        ] == mq9.__version__


@pytest.mark.slow
async def test_status_names_each_mistake(start_server: MakeServer, tmp_path: Path) -> None:
    """One cluster has several peers, and each address has another mistake."""
    other_key, other_line = new_api_key("planner")
    pair = Authority(tmp_path / "ca").issue("eu")
    eu = start_server(**eu_settings(tmp_path, f"{DOCUMENT}{other_line}\n") | {"peers": "asia"})
    no_users = start_server(cluster_name="nousers", peers="us", embedding="none", monitor_port=0)
    no_peers = start_server(embedding="none")
    unknown_ca = start_server(embedding="none", tls_cert=str(pair.cert), tls_key=str(pair.key))
    cases = {
        "eu": (eu.url, KEY, "does not have us in --peers"),
        "misnamed": (eu.url, KEY, "this is the cluster eu, and not misnamed"),
        "wrongkey": (eu.url, "wrong", "does not accept the key"),
        "plain": (f"tls://127.0.0.1:{eu.port}", KEY, "the peer has no TLS"),
        "nousers": (no_users.url, KEY, "has no users"),
        "nopeers": (no_peers.url, KEY, "this broker has no peers"),
        "unknown": (f"tls://127.0.0.1:{unknown_ca.port}", KEY, "certificate verify failed"),
    }
    peers, keys = (
        ",".join(f"{name}={case[index]}" for name, case in cases.items()) for index in (0, 1)
    )
    us = start_server(**us_settings("") | {"peers": peers, "peer_key": keys})
    async with mq9.connect(us.url, token=TOKEN) as client:

        async def are_named() -> bool:
            problems = {
                each["name"]: each["problem"]
                for each in (await client.command("PEER.STATUS", fields={}))["peers"]
            }
            return all(case[2] in problems[name] for name, case in cases.items())

        await until("all mistakes", are_named, PATIENCE_S)
    for key in (other_key, TOKEN):  # neither another user nor the operator can be the peer
        async with mq9.connect(eu.url, token=key) as client:
            with pytest.raises(mq9.Forbidden, match="must be that of the user asia"):
                await client.command("PEER.HELLO", fields={"name": "asia", "to": "eu"})
            with pytest.raises(mq9.Forbidden):
                await client.command("PEER.DATA", fields={})
    assert KEY not in us.log


# --- Exactly once -----------------------------------------------------------------------------------------------------


async def patiently[T](request: Callable[[], Awaitable[T]]) -> T:
    while True:
        with suppress(UnavailableError):
            return await request()
        await pause(0.05)


class RoundTrip:
    """sender -> in -> worker -> between@eu -> worker -> out@us. Only `us` dials."""

    def __init__(self, us: mq9.Client, eu: mq9.Client) -> None:
        self.us, self.eu = us, eu
        self.sent = [0] * LANES
        self.is_sending = True

    async def run(self, cause_faults: Callable[[], Awaitable[None]]) -> tuple[int, int]:
        """Returns how many inputs were lost, and how many outputs were stored again."""
        for lane in range(LANES):
            for client, name in ((self.us, "in"), (self.eu, "between"), (self.us, "out")):
                await client.mailbox_create(f"{name}{lane}")
        async with asyncio.TaskGroup() as tasks:
            senders = [tasks.create_task(self._send(lane)) for lane in range(LANES)]
            stages = ((self.us, "in{}", "between{}@eu"), (self.eu, "between{}", "out{}@us"))
            workers = [
                tasks.create_task(_work(client, source.format(lane), target.format(lane)))
                for lane in range(LANES)
                for client, source, target in stages
            ]
            await cause_faults()
            self.is_sending = False
            await asyncio.gather(*senders)
            await self.reach(sum(self.sent))
            for client in (self.us, self.eu):
                await status_when(client, lambda status: not status["waiting_bytes"])
            for worker in workers:
                worker.cancel()
        found = Counter[bytes]()
        for lane in range(LANES):
            while messages := await self.us.fetch(
                f"out{lane}", group_name="g", deliver="earliest", num_msgs=1000, max_wait_s=0
            ):
                found.update(message.payload for message in messages)
                await self.us.ack(f"out{lane}", "g", [message.msg_id for message in messages])
        expected = Counter(
            b"%d.%d" % (lane, number) for lane in range(LANES) for number in range(self.sent[lane])
        )
        lost, repeated = (expected - found).total(), (found - expected).total()
        report(
            "federation",
            f"inputs {expected.total():,}, outputs {found.total():,}, lost {lost}, repeated {repeated}",
        )
        return lost, repeated

    async def outputs(self) -> int:
        infos = [
            await patiently(partial(self.us.command, "MAILBOX.INFO", f"out{n}", fields={}))
            for n in range(LANES)
        ]
        return sum(info["messages"] for info in infos)

    async def reach(self, count: int) -> None:
        async def is_reached() -> bool:
            return await self.outputs() >= count

        await until(f"{count} outputs", is_reached, PATIENCE_S)

    async def progress(self) -> None:
        await self.reach(await self.outputs() + 100)

    async def _send(self, lane: int) -> None:
        while self.is_sending:
            name = f"{lane}.{self.sent[lane]}"
            self.sent[lane] += 1
            await patiently(partial(self.us.send, f"in{lane}", name.encode(), msg_id=name))
            await pause(0.01)


async def _work(client: mq9.Client, source: str, target: str) -> None:
    options: dict[str, Any] = {
        "group_name": "g",
        "deliver": "earliest",
        "num_msgs": 50,
        "fence": True,
        "ack_wait_s": 3,
    }
    while True:
        messages = await patiently(lambda: client.fetch(source, **options))
        if messages:
            sends = [send_item(target, message.payload, {}) for message in messages]
            with suppress(DeliveryLost, UnavailableError):
                await client.ack(
                    source,
                    "g",
                    [message.msg_id for message in messages],
                    fence=messages[0].fence,
                    sends=sends,
                )


@asynccontextmanager
async def round_trip(us: list[ServerProcess], eu: list[ServerProcess]) -> AsyncIterator[RoundTrip]:
    here, there = (",".join(server.url for server in servers) for servers in (us, eu))
    async with (
        mq9.connect(here, token=TOKEN) as us_client,
        mq9.connect(there, token=TOKEN) as eu_client,
    ):
        yield RoundTrip(us_client, eu_client)


async def break_link(trip: RoundTrip, proxy: Proxy) -> None:
    """First only the receipts of `eu` are lost, then the connection."""
    await trip.progress()
    proxy.lose_replies = True
    await pause(0.3)
    proxy.cut()
    proxy.lose_replies = False
    await trip.progress()


async def crash(trip: RoundTrip, server: ServerProcess) -> None:
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    await trip.progress()


@pytest.mark.slow
async def test_each_input_causes_one_output(start_server: MakeServer, tmp_path: Path) -> None:
    ports = free_ports(2)
    eu = start_server(**eu_settings(tmp_path), port=ports[0])
    async with Proxy(eu.port) as proxy:
        us = start_server(**us_settings(proxy.url), port=ports[1])
        async with round_trip([us], [eu]) as trip:

            async def cause_faults() -> None:
                await break_link(trip, proxy)
                await crash(trip, eu)
                await crash(trip, us)

            assert await trip.run(cause_faults) == (0, 0)


@pytest.mark.long
async def test_each_input_causes_one_output_between_clusters(tmp_path: Path) -> None:
    """All links go to one broker of `eu`, so the others send through it."""
    async with AsyncExitStack() as stack:
        eu = await stack.enter_async_context(
            Cluster(tmp_path / "eu", metas=1, cluster_name="eu", peers="us", token=TOKEN)
        )
        async with mq9.connect(eu.brokers["b0"].url, token=TOKEN) as operator:
            await operator.access_set(DOCUMENT, "")
        proxy = await stack.enter_async_context(Proxy(eu.brokers["b0"].port))
        us = await stack.enter_async_context(
            Cluster(tmp_path / "us", metas=1, **us_settings(proxy.url))
        )
        trip = await stack.enter_async_context(round_trip(us.running, eu.running))

        async def cause_faults() -> None:
            for name in ("b1", "b0", "b2"):
                for cluster in (eu, us):
                    await break_link(trip, proxy)
                    await crash(trip, cluster.brokers[name])
                    await cluster.settled()

        assert await trip.run(cause_faults) == (0, 0)
