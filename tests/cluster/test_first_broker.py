"""The data of a server in the directory of a broker: what a real meta service and the disk have after each kind of start."""

import os
import shutil
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, Final

import anyio
import pytest

from broker_node.cluster.membership import server_data
from broker_node.cluster.membership.adoption import adopt
from broker_node.cluster.membership.copied_acl import notice_applied, offer_users, replace_acl
from broker_node.cluster.membership.disk_identity import (
    CLUSTER_KEY,
    DISK_KEY,
    read_id,
)
from broker_node.cluster.membership.first_broker import (
    CONVERTING,
    Growth,
    claim_slots,
    finish_growth,
    load_growth,
    must_wait,
    plan_growth,
)
from broker_node.storage.interface import Table
from broker_node.storage.lmdb_store import LmdbStore
from meta_service.api.client import MetaClient
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config.settings import Settings, resolve
from mq9.errors import Mq9Error
from tests.cluster.server_data import rows_in_directory, serve
from tests.meta.cluster import MetaCluster, bootstrapped, until
from tests.support.ports import free_ports
from tests.support.small_disk import mounted_disk

pytestmark = pytest.mark.anyio

USERS: Final = "anna may send >\n"
LONG_SESSIONS: Final[dict[str, Any]] = {"session_s": 3600, "lease_s": 60}


@pytest.fixture
async def client(tmp_path: Path) -> AsyncIterator[MetaClient]:
    """Of a new cluster with the default numbers of slots and replicas."""
    async with (
        MetaCluster(tmp_path / "meta", size=1, slots=256, **LONG_SESSIONS) as cluster,
        cluster.client() as client,
    ):
        await created(client)
        yield client


async def created(client: MetaClient) -> None:
    async def has_id() -> bytes | None:
        return (await client.view()).config.cluster_id or None

    await until("a new cluster", has_id)


def first(directory: Path, **values: Any) -> Settings:
    return Settings(
        **{"node_id": "one", "first_broker": "one", "data_dir": str(directory), **values}
    )


async def check_claimed(client: MetaClient, directory: Path) -> meta.Delta:
    view = await client.view()
    [broker] = view.brokers
    assert {(*slot.replicas, slot.primary) for slot in view.slots} == {("one", "one")}
    assert (view.config.replication_factor, view.config.min_in_sync, broker.state) == (
        3,
        1,
        meta.FENCED,
    )
    with closing(LmdbStore(directory)) as store:
        assert (read_id(store, CLUSTER_KEY), read_id(store, DISK_KEY)) == (
            view.config.cluster_id,
            broker.disk_id,
        )
    assert load_growth(directory) == Growth(view.config.cluster_id, broker.disk_id, 3, 2)
    return view


async def test_first_broker_gets_all_slots_and_the_users(
    client: MetaClient, tmp_path: Path
) -> None:
    data = serve(tmp_path / "server", b"a")
    (data / "users").write_text(USERS)
    server_data.note_access_file(data, str(data / "users"))
    data = data.rename(tmp_path / "moved")
    messages = rows_in_directory(data, Table.MESSAGE)
    await adopt(first(data), client)
    await adopt(first(data), client)  # the second start changes nothing
    view = await check_claimed(client, data)
    assert (view.config.access, rows_in_directory(data, Table.MESSAGE)) == (USERS, messages)
    assert must_wait(view, "two", ""), "until the first broker runs"
    assert not must_wait(view, "one", "one")


async def test_server_can_run_after_an_interrupted_start(
    client: MetaClient, tmp_path: Path
) -> None:
    """The first start ends at one request after the other, and the server gets a message after each."""
    data = serve(tmp_path / "server")

    class Interrupted:
        def __init__(self, requests: int) -> None:
            self.left = requests

        def __getattr__(self, name: str) -> Any:
            self.left -= 1
            if self.left < 0:
                raise InterruptedError
            return getattr(client, name)

    starts = 0
    while server_data.is_outside_cluster(data):
        serve(data, b"more")
        starts += 1
        with suppress(InterruptedError):
            await adopt(first(data), Interrupted(starts))  # type: ignore[arg-type]  # it has the same methods
    await check_claimed(client, data)
    assert len(rows_in_directory(data, Table.MESSAGE)[Table.MESSAGE]) == starts > 3


async def refusal(settings: Settings, client: MetaClient) -> str:
    """The reason why a broker does not start. Its data and the cluster stay as they are."""
    data = Path(settings.data_dir)
    before, view = rows_in_directory(data), await client.view()
    with pytest.raises(Mq9Error) as raised:
        await adopt(settings, client)
    after = await client.view()
    assert (rows_in_directory(data), after.config, after.brokers) == (
        before,
        view.config,
        view.brokers,
    )
    assert raised.value.code == "INVALID_REQUEST"
    return raised.value.text


async def test_broker_that_cannot_be_the_first_does_not_start(
    client: MetaClient, tmp_path: Path
) -> None:
    data = serve(tmp_path / "server", b"a")
    assert "set --first-broker one" in await refusal(first(data, first_broker=""), client)
    assert "set --first-broker one" in await refusal(first(data, first_broker="two"), client)
    server_data.note_access_file(data, str(tmp_path / "users"))
    assert "users, which is missing" in await refusal(first(data), client)
    (tmp_path / "users").write_text("anna may perhaps\n")
    assert "line 1" in await refusal(first(data), client)
    server_data.note_access_file(data, "")
    await client.register(
        meta.RegisterRequest(node="two", disk_id=b"2", peer_address="a:1", client_address="a:2")
    )
    assert "joined the cluster before this one: two" in await refusal(first(data), client)


async def test_cluster_with_data_or_other_slots_is_refused(tmp_path: Path) -> None:
    data = serve(tmp_path / "server", b"a")
    numbers: dict[str, Any] = {"slots": 4, "replication_factor": 1, "min_in_sync": 1}
    async with (
        MetaCluster(tmp_path, size=1, **numbers, **LONG_SESSIONS) as cluster,
        cluster.client() as client,
    ):
        await created(client)
        assert "has 4 slots" in await refusal(first(data), client)
        await bootstrapped(cluster)
        for node in ("one", "b0"):  # the second one is known with another disk
            assert "already has data, on b0" in await refusal(
                first(data, node_id=node, first_broker=node), client
            )


@pytest.mark.slow
async def test_without_a_meta_service_nothing_changes(tmp_path: Path) -> None:
    data = serve(tmp_path / "server", b"a")
    before = rows_in_directory(data)
    async with MetaClient([f"127.0.0.1:{free_ports(1)[0]}"], deadline_s=0.1) as client:
        with pytest.raises(Mq9Error) as raised:
            await adopt(first(data), client)
    assert (raised.value.code, rows_in_directory(data)) == ("UNAVAILABLE", before)


@pytest.mark.slow
async def test_full_disk_leaves_the_data_of_a_server(client: MetaClient, tmp_path: Path) -> None:
    original = serve(tmp_path / "server", *[b"a"] * 2000, ttl=3600)
    with mounted_disk(tmp_path / "disk", "100m") as disk:
        data = shutil.copytree(original, disk / "data")
        before = rows_in_directory(data, Table.EXPIRY, Table.MESSAGE)
        await claim_slots(client, "one", data, plan_growth(await client.view(), data), "")
        space = os.statvfs(disk)
        (disk / "filler").write_bytes(bytes(space.f_bavail * space.f_frsize))
        with pytest.raises(Mq9Error, match=r"No space|full"):
            await adopt(first(data), client)
        (disk / "filler").unlink()
        assert rows_in_directory(data, Table.EXPIRY, Table.MESSAGE) == before
        await adopt(first(serve(data, b"b")), client)
        await check_claimed(client, data)


async def test_server_in_another_directory_is_copied(client: MetaClient, tmp_path: Path) -> None:
    source, data = serve(tmp_path / "server", b"a"), tmp_path / "broker"
    data.mkdir()
    # an earlier start has ended here
    await claim_slots(client, "one", data, plan_growth(await client.view(), data), "")
    before = rows_in_directory(serve(source, b"b"))
    await adopt(first(data, server_dir=str(source)), client)
    await check_claimed(client, data)
    assert (rows_in_directory(source), rows_in_directory(data, Table.MESSAGE)[Table.MESSAGE]) == (
        before,
        before[Table.MESSAGE],
    )
    with pytest.raises(Mq9Error, match="a cluster has copied the data"):
        server_data.check_not_copied(source)


async def test_cluster_with_data_warns_about_the_server(
    client: MetaClient, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    await adopt(first(serve(tmp_path / "member", b"a")), client)
    source = serve(tmp_path / "server", b"b")
    for name in ("member", "lost-disk"):
        caplog.clear()
        await adopt(first(tmp_path / name, server_dir=str(source)), client)
        assert "does NOT have the data of the server" in caplog.text
    assert not (tmp_path / "lost-disk").exists()
    server_data.check_not_copied(source)


async def test_backup_is_not_converted(client: MetaClient, tmp_path: Path) -> None:
    data = serve(tmp_path / "backup", b"a")
    (data / "backup.json").touch()
    with pytest.raises(Mq9Error, match="is a backup"):
        await adopt(first(data), client)
    assert server_data.is_outside_cluster(data)


async def test_one_replica_is_enough_until_slots_are_copied(
    client: MetaClient, tmp_path: Path
) -> None:
    data = serve(tmp_path / "server", b"a")
    await adopt(first(data), client)
    growth = load_growth(data)
    assert growth is not None
    with anyio.move_on_after(0.3) as scope:
        await finish_growth(client, data, growth)
    assert scope.cancelled_caught
    assert ((await client.view()).config.min_in_sync, load_growth(data)) == (1, growth)


async def test_access_file_is_copied_only_once(client: MetaClient, tmp_path: Path) -> None:
    settings = first(tmp_path, access_file=str(tmp_path / "users"))
    with pytest.raises(Mq9Error, match="would accept everybody"):
        await offer_users(settings, client)
    (tmp_path / "users").write_text(USERS)
    assert [await offer_users(settings, client) for _ in range(2)] == ["", ""]
    added = f"{USERS}ben may send >\n"
    await replace_acl(client, added)  # as `mq9 grant add` does
    assert "keeps the ACL" in await offer_users(settings, client), "the file has not changed"
    (tmp_path / "users").write_text("carl may send >\n")
    with pytest.raises(Mq9Error, match=r"has changed .* `mq9 cluster access .*users --meta"):
        await offer_users(settings, client)
    assert (await client.view()).config.access == added
    await replace_acl(client, "carl may send >\n")
    assert await offer_users(settings, client) == ""


async def test_rolling_restart_accepts_a_file_that_was_applied(
    client: MetaClient, tmp_path: Path
) -> None:
    path = tmp_path / "users"
    running, new = (first(tmp_path / name, access_file=str(path)) for name in ("running", "new"))
    path.write_text(USERS)
    await offer_users(running, client)
    path.write_text("ben may send >\n")
    await replace_acl(client, path.read_text())
    notice_applied(running, path.read_text())
    await replace_acl(client, "carl may send >\n")  # by a command, before the next restart
    for settings in (running, new):
        assert "keeps the ACL" in await offer_users(settings, client)
    path.unlink()
    assert "is missing" in await offer_users(running, client)
    assert (await client.view()).config.access == "carl may send >\n"


def test_access_file_alone_does_not_protect_a_member() -> None:
    flags = {"node_id": "one", "meta": "a:1", "access_file": "users", "host": "192.0.2.1"}
    with pytest.raises(Mq9Error, match="is for a single broker"):
        resolve(flags, {})
    with pytest.raises(Mq9Error, match="reads --access-file only once"):
        resolve(flags | {"first_broker": "one"}, {})
    assert resolve(flags | {"first_broker": "one", "token": "secret"}, {}).access_file == "users"


@pytest.mark.parametrize(
    ("brokers", "node", "first_broker", "expected"),
    [
        ([], "two", "one", True),
        ([], "one", "one", False),
        ([], "two", "", False),
        ([meta.Broker(id="light", without_storage=True)], "two", "one", True),
        ([meta.Broker(id="one", peer_address=CONVERTING)], "two", "one", True),
        ([meta.Broker(id="one", peer_address="a:1")], "two", "one", False),
        ([meta.Broker(id="three", peer_address="a:1", state=meta.FENCED)], "two", "one", False),
    ],
)
def test_who_waits(
    brokers: list[meta.Broker], node: str, first_broker: str, expected: bool
) -> None:
    assert must_wait(meta.Delta(brokers=brokers), node, first_broker) is expected
