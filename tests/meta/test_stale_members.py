"""A meta node with a wrong secret, an old disk or an empty one harms only itself."""

import asyncio
import shutil
from contextlib import suppress
from types import SimpleNamespace

import aiohttp
import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.comparison import Position
from meta_service.members import Members
from meta_service.members_file import write_members
from meta_service.roster import Roster
from meta_service.settings import Member
from meta_service.succession import Successors
from meta_service.token_check import TokenCheck
from mq9.common.config.features import FEATURE_LEVEL
from mq9.testing.clock import ManualClock
from tests.meta.cluster import STORE, MetaCluster, Place, bootstrapped, command, until
from tests.support.ports import free_ports
from tests.support.process import Process, StartError

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize(
    ("own", "announced", "senders", "term", "is_proof"),
    [
        ("a", "abc", "bc", 2, True),
        ("a", "abc", "bb", 2, False),
        ("a", "abc", "bc", 1, False),  # The service has shrunk, and the removed nodes return.
        ("abc", "cde", "de", 2, True),
        ("abc", "cde", "cd", 2, False),
        ("abc", "abcdefg", "defg", 2, False),  # A deposed leader has begun this change.
    ],
)
def test_only_another_majority_is_a_proof(tmp_path, own, announced, senders, term, is_proof):
    write_members(tmp_path, (frozenset(own),), Roster(Position(1, 9), frozenset(own)))
    successors = Successors(Members("a", (), tmp_path))
    rosters = [
        Roster(Position(term, 5), frozenset(announced), {name: Member(name, 1, 2)})
        for name in senders
    ]
    assert any(map(successors.is_proven_by, rosters)) is is_proof


async def test_sole_node_is_unready_only_while_it_rejects_all():
    async def send_heartbeat(token):
        metadata = [("authorization", f"Bearer {token}")]
        call = SimpleNamespace(method="/mq9.v1.Meta/Heartbeat", invocation_metadata=metadata)
        await check.intercept_service(asyncio.Queue().put, call)

    clock = ManualClock()
    check = TokenCheck(("new",), clock)
    check.on_listening()
    assert "yet" in check.problem()
    clock.advance(4)
    assert not check.problem(), "in a cold start, the brokers wait for this node"
    await send_heartbeat("old")
    assert "does not accept" in check.problem()
    await send_heartbeat("new")
    await send_heartbeat("old")
    assert not check.problem()


def restart(cluster, name, *flags, **variables):
    if name in cluster.processes:
        cluster.processes[name].kill()
    words = command(*cluster.arguments(name), *flags)
    log_path = cluster.directory / f"{name}.log"
    cluster.processes[name] = Process(words, log_path, cluster.environment | variables)
    cluster.start(name)


@pytest.mark.slow
async def test_node_that_skips_a_rotation_step_is_not_ready(tmp_path):
    (port,) = free_ports(1)

    async def restart_until(text, **variables):
        async def is_shown():
            url = f"http://127.0.0.1:{port}/healthz?in-sync=true"
            async with aiohttp.request("GET", url) as reply:
                return text in await reply.text()

        restart(cluster, "n0", "--monitor-port", str(port), **variables)
        await until(f"{text} in the readiness", is_shown)

    async with MetaCluster(tmp_path, token="old", secret="old", **STORE) as cluster:
        await cluster.leader()
        await restart_until("does not accept the cluster token of n1,n2", MQ9_META_TOKEN="new")
        await restart_until('"ok"', MQ9_META_TOKEN="new", MQ9_META_TOKEN_ALTERNATE="old")
        # The node misses some entries, and cannot ask for them with the wrong secret.
        cluster.kill("n0")
        await bootstrapped(cluster)
        secrets = {"MQ9_META_SECRET": "new", "MQ9_META_SECRET_ALTERNATE": "old"}
        await restart_until("this node cannot connect to", **secrets)


@pytest.mark.slow
async def test_removed_node_with_an_old_or_empty_disk_stops(tmp_path):
    async def is_founded():
        return bool((await client.view()).config.cluster_id)

    async def is_replaced():
        request = meta.MembersRequest(add=[cluster.member("n1")], remove=["n0"])
        return (await client.change_members(request)).is_complete

    async with MetaCluster(tmp_path, size=1, **STORE) as cluster:
        async with cluster.client() as client:
            await until("the cluster", is_founded)
            broker = {"node": "b", "disk_id": b"b", "peer_address": "p", "client_address": "c"}
            await client.register(meta.RegisterRequest(feature_level=FEATURE_LEVEL, **broker))
        cluster.kill()
        shutil.copytree(cluster.data("n0"), tmp_path / "old")
        cluster.start()
        cluster.places["n1"] = Place("127.0.0.1", *free_ports(2))
        restart(cluster, "n1", "--members", "", "--join")
        async with cluster.client() as client:
            await until("the new member", is_replaced)

        for directory in ("old", "empty"):
            flags = ("--members", "", "--data-dir", str(tmp_path / directory))
            with suppress(StartError):  # The notice can come before the ready line.
                restart(cluster, "n0", *flags)
            assert await asyncio.to_thread(cluster.processes["n0"].wait) == 1
            with pytest.raises(StartError, match="belongs to the meta nodes n0 and n1"):
                restart(cluster, "n0", *flags)
        assert await cluster.leader() == "n1"
