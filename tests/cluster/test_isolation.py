"""An isolated broker redirects its clients to the others, but not while the whole meta service is down."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import dropwhile
from pathlib import Path
from typing import Any

import nats
import pytest
from nats.aio.client import Client as Nats

from broker_node.cluster.membership.broker_session import BrokerSession
from broker_node.cluster.membership.isolation import PATIENCE_LEASES, IsolationDetector
from broker_node.cluster.membership.peer_status import PeerStatuses
from broker_node.mailbox.reports.lag_reporter import LagReporter
from broker_node.storage.memory_store import MemoryStore
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.settings import Settings
from mq9.testing.clock import ManualClock
from tests.cluster.load import pause
from tests.cluster.namespaces import Network, unavailable
from tests.cluster.processes import DEFAULT_TIMES, Cluster
from tests.meta.cluster import until
from tests.support.raw import Closed, RawClient
from tests.support.server import ServerProcess

pytestmark = pytest.mark.anyio

# 1.5 times the time from the last answered heartbeat until the broker redirects its clients.
AFTER_PATIENCE_S = 1.5 * (1 + PATIENCE_LEASES) * DEFAULT_TIMES["lease_s"]
ATTEMPTS_MAX = 10  # of one request, including rejections and broken connections


async def stats(cluster: Cluster, name: str) -> dict[str, Any]:
    page = await until(f"the page of {name}", lambda: cluster.varz(name))
    cluster_page: dict[str, Any] = page["cluster"]
    return cluster_page


async def wait_for_isolation(cluster: Cluster, name: str, is_isolated: bool) -> None:
    async def reached() -> bool:
        return (await stats(cluster, name))["cut_off"] is is_isolated

    await until(f"{name} to be {'isolated' if is_isolated else 'connected'}", reached)
    await wait_for_port(cluster.brokers[name], is_open=not is_isolated)


async def request(client: Nats, subject: str, payload: bytes, msg_id: str = "") -> dict[str, Any]:
    """Repeat a request until it succeeds."""
    for _ in range(ATTEMPTS_MAX):
        try:
            headers = {"mq9-msg-id": msg_id} if msg_id else None
            reply = json.loads(
                (
                    await client.request(
                        f"$mq9.AI.{subject}", payload, timeout=6.0, headers=headers
                    )
                ).data
            )
        except nats.errors.Error, OSError:
            continue
        if not reply["error"]:
            return dict(reply)
        assert reply["code"] == "UNAVAILABLE", reply
    raise AssertionError(f"{subject} failed {ATTEMPTS_MAX} times")


@asynccontextmanager
async def connected(servers: list[str]) -> AsyncIterator[Nats]:
    """A client that connects to the first of these servers."""

    async def ignore(_: Exception) -> None:
        """The test breaks connections."""

    client = await nats.connect(
        servers,
        dont_randomize=True,
        reconnect_time_wait=0.1,
        max_reconnect_attempts=-1,
        error_cb=ignore,
    )
    try:
        yield client
    finally:
        await client.close()


async def wait_for_port(broker: ServerProcess, *, is_open: bool) -> None:
    async def reached() -> bool:
        try:
            with broker.dial(read_info=False) as client:
                client.read_info()
        except ConnectionRefusedError:
            return not is_open
        except ConnectionError, Closed:  # the port has closed at this moment
            return False
        return is_open

    await until(f"the port of {broker.url} to {'open' if is_open else 'close'}", reached)


async def create(client: Nats, mailbox: str) -> None:
    await request(client, "MAILBOX.CREATE", json.dumps({"name": mailbox, "ttl": 3600}).encode())


async def wait_until_redirected(client: Nats, broker: ServerProcess) -> None:
    async def reached() -> bool:
        url = client.connected_url
        return client.is_connected and url is not None and f"nats://{url.netloc}" != broker.url

    await until(f"a client of {broker.url} to connect to another broker", reached)


async def check_redirect(
    cluster: Cluster, network: Network, name: str, unreachable: list[str]
) -> None:
    """A client of broker `name` moves when `name` cannot reach the processes in `unreachable`."""
    brokers = cluster.brokers
    others = [broker for other, broker in brokers.items() if other != name]
    box = f"of.{name}"
    async with connected([brokers[name].url, *(other.url for other in others)]) as client:
        await create(client, box)
        raw_client = brokers[name].raw()
        for other in unreachable:
            network.block(name, other)
        sent = {
            (await request(client, f"MSG.SEND.{box}", b"%d" % n, f"id-{n}"))["msg_id"]
            for n in range(3)
        }
        await wait_for_isolation(cluster, name, True)
        await wait_until_redirected(client, brokers[name])
        sent |= {
            (await request(client, f"MSG.SEND.{box}", b"%d" % n, f"id-{n}"))["msg_id"]
            for n in range(3, 20)
        }
    assert sent == set(range(1, 21))
    infos = [
        json.loads(frame.payload) for frame in raw_client.expect_closed() if frame.verb == b"INFO"
    ]
    other_urls = sorted(other.url.removeprefix("nats://") for other in others)
    # the list also changes if the broker registers again before
    redirects = dropwhile(lambda info: "ldm" not in info, infos)
    assert [(info["ldm"], info["connect_urls"]) for info in redirects] == [(True, other_urls)]
    for other in unreachable:
        network.unblock(name, other)
    await wait_for_isolation(cluster, name, False)
    await cluster.settled()
    async with connected([brokers[name].url]) as client:
        assert (await request(client, f"MSG.SEND.{box}", b"again"))["msg_id"] == 21


def lonely_session(tmp_path: Path, clock: ManualClock) -> BrokerSession:
    """That of broker `a`, which has no link to `b` and `c`."""
    settings = Settings(data_dir=str(tmp_path), node_id="a", meta="127.0.0.1:1")
    events: Any = None
    session = BrokerSession(settings, clock, b"a", LagReporter(MemoryStore(), clock), events)
    brokers = [meta.Broker(id=name, state=meta.ALIVE) for name in "abc"]
    session._store_view(meta.Delta(brokers=brokers))
    session._lease.begin(1, 2.5)
    return session


@pytest.mark.parametrize(("cut_from", "is_isolated"), [("", False), ("b", False), ("bc", True)])
def test_broker_is_isolated_at_once_if_the_lost_brokers_run(
    tmp_path: Path, cut_from: str, is_isolated: bool
) -> None:
    clock = ManualClock()
    session = lonely_session(tmp_path, clock)
    session._lease.on_renewed(1, clock.monotonic_s(), 0)
    session.cut_from = set(cut_from)
    detector = IsolationDetector(
        session, PeerStatuses(session.has_meta_lease, clock), clock, lambda _: None
    )
    detector.update()
    assert detector.is_isolated is is_isolated


@pytest.mark.parametrize(("step_s", "is_isolated"), [(0.1, True), (60.0, False)])
def test_busy_event_loop_does_not_isolate_a_broker(
    tmp_path: Path, step_s: float, is_isolated: bool
) -> None:
    """While a broker starts, its event loop can be busy for seconds. Its links open after that."""
    clock = ManualClock()
    session = lonely_session(tmp_path, clock)
    detector = IsolationDetector(
        session, PeerStatuses(session.lease_holds, clock), clock, lambda _: None
    )
    for _ in range(3 if step_s > 1 else 20):
        clock.advance(step_s)
        detector.update()
    assert detector.is_isolated is is_isolated


@pytest.mark.slow
async def test_broker_without_the_meta_service_redirects_clients(tmp_path: Path) -> None:
    if reason := unavailable():
        pytest.skip(reason)
    with Network(["n0", "b0", "b1", "b2"]) as network:
        async with Cluster(tmp_path, metas=1, network=network) as cluster:
            await check_redirect(cluster, network, "b0", cluster.metas.names)
            await check_redirect(cluster, network, "b1", [*cluster.metas.names, "b0", "b2"])


@pytest.mark.slow
async def test_broker_without_other_brokers_redirects_clients(tmp_path: Path) -> None:
    """It still reaches the meta service, so its lease is valid."""
    if reason := unavailable():
        pytest.skip(reason)
    with Network(["n0", "b0", "b1", "b2"]) as network:
        async with Cluster(tmp_path, metas=1, network=network) as cluster:
            await check_redirect(cluster, network, "b0", ["b1", "b2"])


def assert_undisturbed(*clients: RawClient) -> None:
    """Core NATS between these clients works, and they got no other messages."""
    first, second = clients
    second.sub(b"subject")
    assert second.flush() == []
    first.pub(b"subject", b"message")
    assert first.flush() == []
    assert [frame.payload for frame in second.flush()] == [b"message"]


@pytest.mark.slow
async def test_clients_stay_while_the_meta_service_is_down(tmp_path: Path) -> None:
    """The brokers serve them by the promises of each other."""
    async with Cluster(tmp_path) as cluster:
        pairs = [(broker.raw(), broker.raw()) for broker in cluster.brokers.values()]
        for number in range(2):
            cluster.kill(*cluster.metas.names)
            await pause(AFTER_PATIENCE_S)
            for name in cluster.names:
                page = await stats(cluster, name)
                assert (page["reaches_meta"], page["cut_off"]) == (False, False), page
                async with connected([cluster.brokers[name].url]) as client:
                    await create(client, f"{name}.box{number}")
                    assert (await request(client, f"MSG.SEND.{name}.box{number}", b"x", "id"))[
                        "msg_id"
                    ] == 1
            await asyncio.to_thread(
                cluster.start, *cluster.metas.names
            )  # the leases of the brokers become valid one after the other
            await cluster.settled()
        for pair in pairs:
            assert_undisturbed(*pair)


@pytest.mark.slow
async def test_broker_without_any_connection_redirects_clients(tmp_path: Path) -> None:
    """It cannot know that no other broker serves either. It accepts clients again when it can serve them."""
    async with Cluster(tmp_path, metas=1) as cluster:
        single, *others = cluster.names
        client = cluster.brokers[single].raw()
        cluster.kill(*cluster.metas.names, *others)
        await wait_for_isolation(cluster, single, True)
        assert json.loads(client.expect_closed()[-1].payload)["ldm"] is True
        await asyncio.to_thread(cluster.start, *cluster.metas.names, *others)
        await wait_for_isolation(cluster, single, False)
        await cluster.settled()
        async with connected([cluster.brokers[single].url]) as returned:
            await create(returned, "again")


@pytest.mark.parametrize(("seconds", "warnings"), [(8, 0), (60, 1)])
def test_only_a_lasting_isolation_is_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, seconds: int, warnings: int
) -> None:
    clock = ManualClock()
    session = lonely_session(tmp_path, clock)
    detector = IsolationDetector(
        session, PeerStatuses(session.lease_holds, clock), clock, lambda _: None
    )
    for _ in range(seconds * 10):
        clock.advance(0.1)
        detector.update()
    assert detector.is_isolated
    assert caplog.text.count("this broker is isolated") == warnings
