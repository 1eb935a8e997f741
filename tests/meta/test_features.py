"""Feature levels: brokers and meta nodes of two adjacent releases in one cluster, and data of other
releases."""

import lzma
import struct
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from meta_service import rules
from meta_service.api.upgrade import upgrade_text
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Refused
from meta_service.disk import CONFIG, NODE, Disk, check_rows
from meta_service.engine import ClusterDefaults, Engine, EngineOptions
from meta_service.integrity import MARK_VERSION, read_tables, with_checksum
from meta_service.state import CONFIG_KEY
from meta_service.transport import Identity
from meta_service.upgrades import plan_raise
from mq9.common.config.features import FEATURE_LEVEL, FLOOR, MARKED_DATA
from mq9.errors import Mq9Error
from tests.meta.cluster import until
from tests.meta.commands import CommandedView, StoredStateMachine, register
from tests.meta.programs import QUIET, SLOTS, commit
from tests.meta.transports import Node, running
from tests.support.ports import free_ports

FIXTURE = Path(__file__).parent / "fixtures" / "level0.mdb.xz"


# --- Brokers ----------------------------------------------------------------------------------------------------------


def join(world: CommandedView, name: str, level: int) -> int:
    """Register a broker of this feature level; the level of the cluster after that."""
    world.run(rules.register, register(name, feature_level=level))
    assert world.view.brokers[name].feature_level == level
    return world.view.config.feature_level


def test_the_cluster_has_the_level_of_its_oldest_broker() -> None:
    world = CommandedView(brokers=3)
    assert [join(world, name, 1) for name in "abc"] == [0, 0, 1]
    assert [join(world, name, 3) for name in "ab"] == [1, 1]
    assert join(world, "c", 2) == 2


def test_a_broker_below_the_cluster_level_is_rejected() -> None:
    world = CommandedView(brokers=0)
    join(world, "a", 2)
    incarnation = world.view.config.last_incarnation
    for name in "ab":
        with pytest.raises(
            Refused,
            match=f"{name} supports feature level 1, but the cluster uses level 2: use a newer mq9",
        ):
            join(world, name, 1)
    assert world.view.config.last_incarnation == incarnation


def test_removing_the_oldest_broker_raises_the_level() -> None:
    world = CommandedView(brokers=1)
    assert join(world, "b", 1) == 0
    world.fence("a")
    world.run(rules.forget, meta.ForgetBroker(node="a"))
    assert world.view.config.feature_level == 1
    world.fence("b")
    world.run(rules.forget, meta.ForgetBroker(node="b"))
    assert world.view.config.feature_level == 1


def heard(
    world: CommandedView, names: str, level: int = FEATURE_LEVEL
) -> dict[str, meta.HeartbeatRequest]:
    return {
        name: meta.HeartbeatRequest(
            incarnation=world.view.brokers[name].incarnation, feature_level=level
        )
        for name in names
    }


def registered_at_old_meta_nodes() -> CommandedView:
    world = CommandedView(brokers=3)
    assert [join(world, name, 3) for name in "abc"] == [0, 0, 3]
    return world


def test_level_rises_with_the_last_meta_node() -> None:
    world = registered_at_old_meta_nodes()
    heartbeats = heard(world, "abc")
    assert plan_raise(world.view, heartbeats, meta_level=3) is None
    assert (
        plan_raise(world.view, heard(world, "ab") | heard(world, "c", level=0), FEATURE_LEVEL)
        is None
    )
    world.run(rules.raise_level, plan_raise(world.view, heartbeats, FEATURE_LEVEL))
    assert world.view.config.feature_level == FEATURE_LEVEL
    assert plan_raise(world.view, heartbeats, FEATURE_LEVEL) is None


def test_level_waits_for_a_broker_that_was_downgraded() -> None:
    world = registered_at_old_meta_nodes()
    heartbeats = heard(world, "abc")
    command = plan_raise(world.view, heartbeats, FEATURE_LEVEL)
    join(world, "c", 3)
    assert plan_raise(world.view, heartbeats, FEATURE_LEVEL) is None
    world.run(rules.raise_level, command)
    assert world.view.config.feature_level == 3


@pytest.mark.parametrize(
    ("brokers", "meta_level", "awaited"),
    [
        ("", 0, ""),
        ("a", 0, "meta nodes m1, m2 and brokers b, c"),
        ("abc", 7, "meta nodes m2"),
        ("", 7, "meta nodes m2 and brokers a, b, c"),
    ],
)
def test_the_status_names_what_an_upgrade_waits_for(
    brokers: str, meta_level: int, awaited: str
) -> None:
    world = registered_at_old_meta_nodes()
    view = meta.Delta(config=world.view.config, brokers=world.view.brokers.values())
    text = upgrade_text(view, heard(world, brokers, level=7), {"m1": meta_level, "m2": 0})
    assert text == (awaited and f"feature level 7 waits until {awaited} run the new release")


# --- Meta nodes -------------------------------------------------------------------------------------------------------


def test_a_level_in_a_command_of_version_1_is_ignored(tmp_path: Path) -> None:
    """A leader of the release before levels copies the field into its log, and followers of that release
    ignore it."""
    bench = StoredStateMachine(tmp_path)
    bench.do(found=pb.Found(cluster_id=b"id", slots=1, replication_factor=1, min_in_sync=1))
    for version, level in ((1, 0), (2, 1)):
        command = pb.MetaCommand(version=version, register=register("a", feature_level=1))
        assert bench.raw(command.SerializeToString()).outcome == meta.OK
        assert (
            bench.state.view.brokers["a"].feature_level,
            bench.state.view.config.feature_level,
        ) == (level, level)


@pytest.mark.anyio
async def test_the_level_waits_for_the_last_old_meta_node(tmp_path: Path) -> None:
    """Two of three meta nodes run this release. The leader logs the level of a broker after the third one
    announced it."""
    addresses = {f"n{number}": ("127.0.0.1", port) for number, port in enumerate(free_ports(3))}
    engines = [
        Engine(
            EngineOptions(
                identity=Identity(name, "mq9"),
                peers={each: addresses[each] for each in addresses if each != name},
                directory=tmp_path / name,
                port=addresses[name][1],
                defaults=ClusterDefaults(SLOTS, 1, 1),
            ),
            QUIET,
        )
        for name in ("n0", "n1")
    ]
    with ExitStack() as stack:  # engines that stay after a failure would disturb other tests
        for engine in engines:
            engine.start()
            stack.callback(engine.stop)
        await check_levels(engines, addresses)


async def check_levels(engines: list[Engine], addresses: dict[str, tuple[str, int]]) -> None:
    """The third node announces the level of the previous release, and then that of this one."""

    async def broker_level(announced: int) -> int:
        """The level that the cluster has for a broker that registers."""

        async def all_know() -> bool:
            return all(engine.feature_level == announced for engine in engines)

        await until("the announcement", all_know)
        command = pb.MetaCommand(register=register("b", feature_level=FEATURE_LEVEL))
        assert commit(engines, command).outcome == meta.OK
        assert commit(engines, pb.MetaCommand(barrier=pb.Barrier())).outcome == meta.OK
        # the follower may not know the broker yet
        found = [engine.state.view.brokers.get("b") for engine in engines]
        return max(broker.feature_level for broker in found if broker is not None)

    # The third node connects and announces a feature level, but takes no part in Raft.
    peers = {name: port for name, (_, port) in addresses.items() if name != "n2"}
    async with running(Node(Identity("n2", "mq9"), peers, addresses["n2"][1], feature_level=FLOOR)):

        async def is_founded() -> bool:
            return any(engine.state.view.is_bootstrapped for engine in engines)

        await until("a founded cluster", is_founded)
        assert await broker_level(announced=FLOOR) == FLOOR
    async with running(
        Node(Identity("n2", "mq9"), peers, addresses["n2"][1], feature_level=FEATURE_LEVEL)
    ):
        assert await broker_level(announced=FEATURE_LEVEL) == FEATURE_LEVEL


# --- Data -------------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(
    sys.byteorder != "little" or struct.calcsize("P") != 8,
    reason="LMDB files have one byte order and word size",
)
def test_data_from_before_feature_levels_opens(tmp_path: Path) -> None:
    """The fixture is the data of a single node with four brokers, and rows in every table."""
    (tmp_path / "data.mdb").write_bytes(lzma.decompress(FIXTURE.read_bytes()))
    engine = Engine(
        EngineOptions(identity=Identity("n0", "mq9"), peers={}, directory=tmp_path), QUIET
    )
    engine.start()
    while not engine.raft.is_leader:
        commit([engine], pb.MetaCommand(barrier=pb.Barrier()))
    view = engine.state.view
    assert {broker.id: broker.state for broker in view.brokers.values()} == {
        "a": meta.ALIVE,
        "b": meta.ALIVE,
        "c": meta.DRAINING,
        "d": meta.FENCED,
    }
    assert [(slot.primary, slot.epoch, list(slot.removing)) for slot in view.slots.values()][
        :2
    ] == [
        ("a", 1, ["b"]),
        ("b", 1, []),
    ]
    for name in "abcd":
        request = register(name, feature_level=FEATURE_LEVEL)
        assert commit([engine], pb.MetaCommand(register=request)).outcome == meta.OK
    assert engine.state.view.config.feature_level == FEATURE_LEVEL
    engine.stop()


def test_data_of_a_newer_release_is_rejected(tmp_path: Path) -> None:
    bench = StoredStateMachine(tmp_path)
    config = meta.ClusterConfig(cluster_id=b"id", feature_level=FEATURE_LEVEL + 1)
    bench.disk.put(CONFIG, CONFIG_KEY, config.SerializeToString())
    bench.disk.commit()
    bench.disk.close()
    with pytest.raises(
        Mq9Error,
        match=f"level {FEATURE_LEVEL + 1}, this meta node supports {FEATURE_LEVEL}: use a newer mq9",
    ):
        StoredStateMachine(tmp_path)


@pytest.mark.parametrize(
    ("level", "marked"), [(MARKED_DATA - 1, []), (MARKED_DATA, [b"applied", b"level"])]
)
def test_data_is_marked_when_the_cluster_reaches_the_level(
    tmp_path: Path, level: int, marked: list[bytes]
) -> None:
    """Releases before 0.6 reject these rows. Before, a meta node can return to the release of its brokers."""
    bench = StoredStateMachine(tmp_path)
    bench.do(found=pb.Found(cluster_id=b"id", slots=4, replication_factor=1, min_in_sync=1))
    bench.do(register=register("a", feature_level=level))
    bench.flush()
    bench.disk.close()
    tables, _ = read_tables(tmp_path / "data.mdb")
    assert [key for key, row in tables[NODE].items() if row[0] > 1] == marked
    assert check_rows(tmp_path) == (level if marked else 0)
    bench = StoredStateMachine(tmp_path)
    assert (bench.state.applied, bench.state.view.config.feature_level) == (3, level)
    bench.disk.close()


def test_a_row_of_a_newer_version_is_rejected(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    row = bytearray(with_checksum(CONFIG_KEY, b"value"))
    row[0] = MARK_VERSION + 1
    disk.write().put(CONFIG_KEY, bytes(row), db=disk._tables[CONFIG])
    with pytest.raises(
        Mq9Error, match="has version 3; this program reads up to 2: use a newer mq9"
    ):
        disk.get(CONFIG, CONFIG_KEY)
    disk.close()
