"""mq9 cluster, mq9 meta, mq9 broker and mq9 check cluster, against real processes of the meta service."""

import asyncio
import json
import os
import signal
import socket
import stat
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import nats
import pytest

import mq9
from broker_node.cli.clusters.cluster import app, without_detach
from broker_node.cli.clusters.cluster_status import ClusterStatus
from broker_node.cli.diagnosis.top import MonitorSession
from broker_node.maintenance.cluster_files import load, prepare
from meta_service.api.client import MetaClient
from meta_service.api.summary import summary
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import exits
from mq9.common.config.features import FEATURE_LEVEL, SHARDS
from mq9.errors import Mq9Error
from tests.cli.cluster_up import SLOTS, Up, end, register, start
from tests.cli.conftest import COMMAND, Cli, environment
from tests.meta.cluster import until
from tests.support.certificates import Authority
from tests.support.process import Process


@pytest.fixture
def up(tmp_path: Path) -> Iterator[Up]:
    """A cluster of one meta node, without brokers."""
    running = start(tmp_path / "cluster")
    yield running
    end(running)


def _wait_until_in_sync(up: Up) -> None:
    """A cluster is ready when its slots have leaders. A follower can join later."""

    async def all_in_sync() -> bool:
        return (await asyncio.to_thread(up, "check", "cluster")).code == 0

    asyncio.run(until("all replicas in sync", all_in_sync, pause_s=0.3))


@pytest.fixture
def three(up: Up) -> Up:
    register(up, "b1", "b2", "b3")
    return up


@pytest.mark.slow
def test_local_cluster_uses_certificates_from_the_environment(tmp_path: Path) -> None:
    """One certificate is for brokers and meta nodes, and also for `mq9 cluster up` itself and the other commands."""
    files = Authority(tmp_path / "authority").issue("node").settings()
    options = [
        text
        for name, path in files.items()
        for text in (f"--cluster-{name.replace('_', '-')}", path)
    ]
    environ = {f"MQ9_CLUSTER_{name.upper()}": path for name, path in files.items()}
    environ |= {"MQ9_EMBEDDING": "none", "MQ9_LAME_DUCK_GRACE_S": "0", "MQ9_LAME_DUCK_CLOSE_S": "0"}
    up = start(tmp_path / "cluster", nodes=3, metas=1, **environ)
    try:
        assert len(up.ok("cluster", "status", "--json", *options).json["brokers"]) == 3
        assert up("cluster", "status", "--timeout", "2").code == exits.NOT_REACHABLE
        urls = list(load(up.directory).client_urls.values())
        Cli(urls[0]).ok("mailbox", "create", "a.box", "--timeout", "30")
        for url in urls:
            Cli(url).ok("send", "a.box", "hello", "--timeout", "30")
    finally:
        end(up)


# --- Running one ------------------------------------------------------------------------------------------------------


def _command_lines(directory: Path) -> dict[int, str]:
    """The arguments of all processes that use this directory."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_text(errors="replace")
        except OSError:
            continue  # the process has ended
        if f"{directory}/" in words:
            found[int(path.parent.name)] = words
    return found


@pytest.mark.slow
def test_killed_process_restarts_and_arguments_have_no_secret(tmp_path: Path) -> None:
    up = start(tmp_path / "cluster", metas=3)
    files = load(up.directory)
    for name in ("token", "secret"):
        assert stat.S_IMODE((up.directory / name).stat().st_mode) == 0o600
    before = _command_lines(up.directory)
    assert len(before) == 3
    assert not [
        words
        for words in before.values()
        if files.secret("token") in words or files.secret("secret") in words
    ]
    os.kill(min(before), signal.SIGKILL)

    async def replaced(client: MetaClient) -> None:
        async def again() -> bool:
            return len(_command_lines(up.directory)) == 3 and min(before) not in _command_lines(
                up.directory
            )

        await until("another process", again)
        for address in files.meta_addresses:

            async def serves(address: str = address) -> bool:
                try:
                    return (await client.status(address)).role in {"leader", "follower"}
                except Mq9Error:
                    return False

            await until(f"{address} to serve", serves)

    up.run(replaced)
    assert "ended with -9; restarting it" in up.process.log
    second = up.cli("cluster", "up", "--nodes", "0", "--data-dir", str(up.directory))
    assert (second.code, "is already running" in second.err) == (1, True)
    up.process.signal(signal.SIGINT)
    assert up.process.wait() == 0
    end(up)
    assert not _command_lines(up.directory)


@pytest.mark.slow
def test_cluster_starts_although_another_program_uses_its_ports(tmp_path: Path) -> None:
    """The ports that mq9 has chosen itself, of all its processes."""
    settings: dict[str, Any] = {
        "MQ9_META_SESSION_S": "4",
        "MQ9_META_LEASE_S": "2.5",
        "MQ9_EMBEDDING": "none",
        "MQ9_DISK_RESERVE": "0",
    }
    up = start(tmp_path / "cluster", nodes=1, **settings)
    up.cli.ok("mailbox", "create", "box", "--server", load(up.directory).client_urls["broker1"])
    end(up)
    with ExitStack() as others:
        for port in load(up.directory).ports:
            others.enter_context(socket.create_server(("127.0.0.1", port)))
        up = start(up.directory, nodes=1, **settings)
        up.cli.ok("send", "box", "hello", "--server", load(up.directory).client_urls["broker1"])
        end(up)


@pytest.mark.parametrize(
    "line",
    [
        *("-d -n 2", "--detach -n 2", "-dn 2", "-dn2", "-dd -n 2", "-dn+3", "-ddn1_0", "-dn-0"),
        *("-d --token -dnx", "--token -dn3 -d", "-d --token -d", "--token --token -d"),
        *("--token=x -d", "--no-restart -d", "-n 2 -d"),
    ],
)
def test_detached_process_does_not_detach_again(line: str) -> None:
    command = app.commands["up"]
    given = command.make_context("up", line.split()).params
    passed_on = command.make_context("up", without_detach(line.split())).params
    assert given["detach"]
    assert passed_on == given | {"detach": False}


@pytest.mark.slow
def test_detached_cluster_keeps_its_state_after_restart(offline: Cli, tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    flags = [
        "--nodes",
        "0",
        "--meta",
        "1",
        "--port",
        "0",
        "--slots",
        "4",
        "--data-dir",
        str(directory),
        "--detach",
    ]
    done = offline.ok("cluster", "up", *flags)
    assert " cluster ready " in done.lines[-1]
    first = offline.ok("cluster", "status", "--data-dir", str(directory), "--json").json
    offline.ok("cluster", "down", "--data-dir", str(directory))
    assert not _command_lines(directory)
    assert offline("cluster", "down", "--data-dir", str(directory)).code == 5
    offline.ok("cluster", "up", *flags)
    second = offline.ok("cluster", "status", "--data-dir", str(directory), "--json").json
    assert second["meta"][0]["address"] == first["meta"][0]["address"]
    assert second["cluster"]["rev"] > first["cluster"]["rev"]
    offline.ok("cluster", "down", "--data-dir", str(directory))


@pytest.mark.slow
def test_failed_start_prints_the_log_and_stops_all_processes(tmp_path: Path) -> None:
    directory = tmp_path / "cluster"
    done = Cli(None)(
        "cluster",
        "up",
        "--nodes",
        "0",
        "--data-dir",
        str(directory),
        MQ9_META_SLOTS="0",
        MQ9_META_BARRIER_S="nonsense",
    )
    assert done.code == 3
    assert "meta1 did not start" in done.err
    assert "--barrier-s must be" in done.err
    assert not _command_lines(directory)


def test_cluster_directory_keeps_its_size_and_ports(tmp_path: Path) -> None:
    files = prepare(tmp_path, brokers=2, metas=3, port=5000)
    assert [ports["client"] for ports in files.brokers.values()] == [5000, 5001]
    again = prepare(tmp_path, brokers=3, metas=3, port=0)
    assert {name: again.brokers[name] for name in files.brokers} == files.brokers
    assert again.meta == files.meta
    assert prepare(tmp_path, brokers=3, metas=3, port=None).brokers == again.brokers
    moved = prepare(tmp_path, brokers=3, metas=3, port=6000)  # a copy that runs beside the original
    assert [ports["client"] for ports in moved.brokers.values()] == [6000, 6001, 6002]
    with pytest.raises(Mq9Error, match="has 3 brokers"):
        prepare(tmp_path, brokers=2, metas=3, port=0)
    with pytest.raises(Mq9Error, match="has 3 meta nodes"):
        prepare(tmp_path, brokers=3, metas=1, port=0)
    (tmp_path / "cluster.json").write_text(json.dumps({"version": 99}))
    with pytest.raises(Mq9Error, match="another release"):
        load(tmp_path)


def _leads(up: Up) -> dict[str, int]:
    return {broker["id"]: broker["leads"] for broker in up.status()["brokers"]}


@pytest.mark.slow
def test_other_brokers_take_over_from_a_killed_broker(tmp_path: Path) -> None:
    """The other two brokers report that it is unreachable. Its session would last an hour."""
    up = start(
        tmp_path / "cluster",
        "--no-restart",
        nodes=3,
        MQ9_META_HEARTBEAT_S="0.2",
        MQ9_META_LEASE_S="2",
        MQ9_EMBEDDING="none",
        MQ9_DISK_RESERVE="0",
    )
    one, two, three = load(up.directory).client_urls.values()
    boxes = [f"box{number}" for number in range(4)]
    for box in boxes:
        up.cli.ok("mailbox", "create", box, "--server", one)
        up.cli.ok("send", box, f"to {box}", "--server", two)
    _wait_until_in_sync(up)
    assert _leads(up)["broker1"] > 0
    victim = next(
        pid
        for pid, words in _command_lines(up.directory).items()
        if "\0--node-id\0broker1\0" in words
    )
    os.kill(victim, signal.SIGKILL)

    async def replaced(_: MetaClient) -> None:
        async def led_by_others() -> bool:
            leads = await asyncio.to_thread(_leads, up)
            return leads["broker1"] == 0 and sum(leads.values()) == SLOTS

        await until("other leaders", led_by_others, pause_s=0.3)

    up.run(replaced)
    assert (
        next(broker["state"] for broker in up.status()["brokers"] if broker["id"] == "broker1")
        == "alive"
    )
    for box in boxes:
        assert up.cli.ok("fetch", box, "--raw", "--server", three).lines == [f"to {box}"]
        up.cli.ok("send", box, "more", "--server", three)
    assert up("check", "cluster").code == 1, "replicas are missing"
    end(up)


@pytest.mark.slow
def test_drained_broker_hands_over_and_can_return(tmp_path: Path) -> None:
    up = start(tmp_path / "cluster", nodes=3, MQ9_EMBEDDING="none", MQ9_DISK_RESERVE="0")
    up.ok("cluster", "drain", "broker3", "--wait", "--keep-replicas")
    assert _leads(up)["broker3"] == 0
    up.ok("cluster", "drain", "broker3", "--cancel")
    up.ok("cluster", "rebalance")
    assert set(_leads(up).values()) == {SLOTS // 3}
    assert all(
        broker["offsets_lag"] == 0 < broker["disk_free"] for broker in up.status()["brokers"]
    )
    end(up)


def _page(up: Up, broker: str, path: str) -> Any:
    return MonitorSession(timeout=30).page(
        f"http://127.0.0.1:{load(up.directory).brokers[broker]['monitor']}", path
    )


def _wait_for_page(up: Up, broker: str, path: str, condition: Callable[[Any], object]) -> Any:
    """Return the first version of a page that meets the condition."""

    async def fitting_page() -> Any:
        page = await asyncio.to_thread(_page, up, broker, path)
        return page if condition(page) else None

    return asyncio.run(until(path, fitting_page))


async def _create_consumers(url: str, names: list[str]) -> None:
    """Streams with one message and one consumer each."""
    async with await nats.connect(url) as connection:
        js = connection.jetstream(timeout=60)
        for name in names:
            await js.add_stream(name=name)
            await js.publish(name, b"x")
            await js.add_consumer(name, durable_name="workers")


@pytest.mark.slow
def test_whole_cluster_is_shown_and_can_shrink(tmp_path: Path) -> None:
    settings: dict[str, Any] = {
        "MQ9_EMBEDDING": "none",
        "MQ9_DISK_RESERVE": "0",
        "MQ9_META_HEARTBEAT_S": "0.2",
    }
    up = start(tmp_path / "cluster", nodes=4, **settings)
    urls = load(up.directory).client_urls
    with mq9.connect_sync(urls["broker2"], name="sender") as client:
        for number in range(12):
            client.send(client.mailbox_create(f"box{number}"), b"x" * 100 * number)
        _wait_for_page(
            up,
            "broker1",
            "/backlogz",
            lambda page: sum(each.get("sent", 0) for each in page["brokers"]) >= 12,
        )
        # The fourth broker is still getting its share, and a page lacks a shard during its split.
        largest = _wait_for_page(
            up, "broker1", "/mailz?all=1&sort=bytes", lambda page: len(page["mailboxes"]) == 12
        )
        assert (largest["mailboxes_total"], len(largest["mailboxes"]), largest["missing"]) == (
            12,
            12,
            [],
        )
        clients = _page(up, "broker1", "/connz?all=1")["connections"]
        assert [(each["name"], each["broker"]) for each in clients] == [("sender", "broker2")]
    names = [f"S{number}" for number in range(8)]
    asyncio.run(_create_consumers(urls["broker2"], names))
    jsz = _wait_for_page(up, "broker1", "/jsz?consumers=true", lambda page: page["consumers"] == 8)
    streams = jsz["account_details"][0]["stream_detail"]
    assert [(each["name"], each["consumer_detail"][0]["num_pending"]) for each in streams] == [
        (name, 1) for name in names
    ]
    _wait_for_page(up, "broker1", "/historyz?span_s=600", lambda page: page["points"])
    assert [each["broker"] for each in up.ok("top", "--json").json["brokers"]] == list(urls)
    up.ok("cluster", "drain", "broker4", "--wait")
    end(up)
    up = start(up.directory, nodes=3, **settings)
    assert (
        [each["id"] for each in up.status()["brokers"]]
        == list(load(up.directory).brokers)
        == list(urls)[:3]
    )
    end(up)
    assert not [log for log in up.directory.glob("broker*.log") if "Traceback" in log.read_text()]
    refused = up("cluster", "up", "--nodes", "2", "--meta", "1")
    assert (refused.code, "mq9 cluster drain broker3" in refused.err) == (1, True)


@pytest.mark.slow
def test_restored_cluster_continues_from_the_backup(tmp_path: Path) -> None:
    """A client sends as fast as it can during the backup."""
    directory = tmp_path / "cluster"
    settings = {
        "MQ9_META_SESSION_S": "4",
        "MQ9_META_LEASE_S": "2.5",
        "MQ9_EMBEDDING": "none",
        "MQ9_DISK_RESERVE": "0",
    }
    up = start(directory, nodes=3, metas=3, **settings)
    up.cli.env["MQ9_URL"] = ",".join(load(directory).client_urls.values())
    for box in ("one", "two", "three"):
        up.cli.ok("mailbox", "create", box)
        up.cli.ok("send", box, "before")
    lines = tmp_path / "lines"
    lines.write_bytes(b"x\n" * 1_000_000)
    command = [*COMMAND, "send", "one", "--lines"]
    with (
        lines.open("rb") as stdin,
        subprocess.Popen(command, stdin=stdin, stdout=subprocess.DEVNULL, env=up.cli.env) as sender,
    ):
        try:
            up.cli.ok("backup", str(directory), str(tmp_path / "backup"))
        finally:
            sender.kill()
    end(up)
    up.cli.ok("restore", str(tmp_path / "backup"), str(tmp_path / "restored"))
    up = start(tmp_path / "restored", nodes=3, metas=3, **settings)
    up.cli.env["MQ9_URL"] = ",".join(load(directory).client_urls.values())
    for box in ("one", "two", "three"):
        assert up.cli.ok("query", box, "--limit", "1", "--raw").lines == ["before"]
        up.cli.ok("send", box, "after")
    _wait_until_in_sync(up)
    end(up)


# --- Seeing -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_status_shows_meta_nodes_brokers_and_slots(up: Up) -> None:
    register(up, "b1", "b2", "b3", feature_level=FEATURE_LEVEL)
    status = up.status()
    assert status["cluster"]["slots"] == SLOTS
    assert [(node["node"], node["role"]) for node in status["meta"]] == [("meta1", "leader")]
    assert [broker["id"] for broker in status["brokers"]] == ["b1", "b2", "b3"]
    assert sum(broker["leads"] for broker in status["brokers"]) == SLOTS
    assert sum(broker["follows"] for broker in status["brokers"]) == 2 * SLOTS
    assert all(sorted(slot["in_sync"]) == ["b1", "b2", "b3"] for slot in status["slots"])
    lines = up.ok("cluster", "status").lines
    assert lines[0] == f"healthy: 3 brokers serve {SLOTS} slots with 3 replicas each"
    assert lines[1].startswith("meta1\t127.0.0.1:")
    assert lines[2].startswith("b1\talive\tb1:2\tb1:1\t-\t")
    assert "under replicated\t0" in lines
    assert len(up.ok("cluster", "status", "--slots").lines) == len(lines) + SLOTS


@pytest.mark.slow
def test_status_shows_the_groups_with_the_largest_lag(tmp_path: Path) -> None:
    """The five groups with the largest lag, and with --groups all groups that the brokers report."""
    up = start(tmp_path / "cluster", nodes=3, MQ9_EMBEDDING="none", MQ9_DISK_RESERVE="0")
    server = next(iter(load(up.directory).client_urls.values()))
    boxes = [f"board{number}" for number in range(8)]
    for number, box in enumerate(boxes):
        up.cli.ok("mailbox", "create", box, "--public", "--server", server)
        for _ in range(number + 1):
            up.cli.ok("send", box, "hello", "--server", server)
        up.cli.ok("fetch", box, "--group", "readers", "--count", "1", "--ack", "--server", server)

    def reported(lags: range, *options: str) -> list[dict[str, Any]]:
        """The groups, when they have this lag. While a slot changes its leader, its groups are missing."""

        async def all_of_them() -> list[dict[str, Any]] | None:
            groups = (await asyncio.to_thread(up.ok, "cluster", "status", "--json", *options)).json[
                "groups"
            ]
            return groups if [group["lag"] for group in groups] == list(lags) else None

        async def wait(_: MetaClient) -> list[dict[str, Any]]:
            return await until("the lag of all groups", all_of_them, pause_s=0.3)

        found: list[dict[str, Any]] = up.run(wait)
        return found

    groups = reported(range(7, -1, -1), "--groups")
    assert [(group["mailbox"], group["group"], group["lag"]) for group in groups] == [
        (f"board{lag}", "readers", lag) for lag in range(7, -1, -1)
    ]
    assert len({group["leader"] for group in groups}) > 1
    assert all(group["oldest_age_s"] > 0 for group in groups if group["lag"])
    assert len(reported(range(7, 2, -1))) == 5
    lines = [line.split("\t")[:3] for line in up.ok("cluster", "status").lines]
    assert ["board4", "readers", "4"] in lines
    end(up)


@pytest.mark.slow
def test_check_cluster(up: Up) -> None:
    done = up("check", "cluster")
    assert (done.code, done.out.split(":")[0]) == (2, "cluster CRITICAL")
    assert f"not_writable={SLOTS};;0" in done.out
    register(up, "b1", "b2", "b3", feature_level=FEATURE_LEVEL)
    assert up.ok("check", "cluster").out.startswith(
        "cluster OK: everything is within its limits | not_writable=0;;0 "
    )
    addresses = ",".join([*load(up.directory).meta_addresses, "127.0.0.1:1"])
    token = load(up.directory).secret("token")
    done = up.cli("check", "cluster", "--json", MQ9_META=addresses, MQ9_CLUSTER_TOKEN=token)
    assert (done.code, done.json["status"], done.json["text"]) == (
        1,
        "WARNING",
        "meta_unreachable is 1",
    )
    assert up.cli("check", "cluster", "--meta", "127.0.0.1:1", "--timeout", "0.3").code == 2


@pytest.mark.slow
def test_status_exit_codes_without_token_or_meta_node(up: Up) -> None:
    address = load(up.directory).meta_addresses[0]
    assert up.cli("cluster", "status", "--meta", address).code == 4
    assert up.cli("cluster", "status", "--meta", address, MQ9_CLUSTER_TOKEN="wrong").code == 4
    assert up.cli("cluster", "status", "--meta", "127.0.0.1:1", "--timeout", "0.3").code == 3
    assert up.cli("cluster", "status", "--data-dir", "no/such/directory").code == 1


# --- Changing ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_drained_broker_leads_no_slot(three: Up) -> None:
    done = three("cluster", "drain", "b2", "--wait")
    assert (done.code, "Add 1 more first. Nothing has changed" in done.err) == (1, True)
    assert {each["state"] for each in three.status()["brokers"]} == {"alive"}
    done = three.ok("cluster", "drain", "b2", "--wait", "--keep-replicas")
    assert done.err.startswith("warning: do not remove b2")
    assert done.out == f"b2 leads nothing; it leads 0 slots and holds {SLOTS}\n"
    broker = next(each for each in three.status()["brokers"] if each["id"] == "b2")
    assert (broker["state"], broker["leads"]) == ("draining", 0)
    assert three("cluster", "forget", "b2").code == 1
    three.ok("cluster", "drain", "b2", "--cancel")
    assert {each["state"] for each in three.status()["brokers"]} == {"alive"}
    done = three("cluster", "drain", "nobody")
    assert (done.code, "there is no broker nobody" in done.err) == (1, True)


@pytest.mark.slow
def test_rebalance_distributes_the_leadership(three: Up) -> None:
    for slot in range(SLOTS):
        three("cluster", "transfer", str(slot), "b1")  # fails if b1 already leads the slot
    assert {slot["primary"] for slot in three.status()["slots"]} == {"b1"}
    answer = three.ok("cluster", "rebalance", "--json").json
    assert answer == {"transferred": SLOTS - SLOTS // 3, "moving": 0, "auto": True}
    assert [broker["leads"] for broker in three.status()["brokers"]] == [SLOTS // 3] * 3
    assert three.ok("cluster", "rebalance", "--no-auto", "--json").json == {
        "transferred": 0,
        "moving": 0,
        "auto": False,
    }


@pytest.mark.slow
def test_slot_move_can_be_cancelled(three: Up) -> None:
    three.ok("cluster", "rebalance", "--no-auto")
    register(three, "b4")
    moving = three.ok("cluster", "move", "3", "--add", "b4", "--remove", "b1", "--json").json
    assert (moving["slot"], moving["adding"], moving["removing"]) == (3, ["b4"], ["b1"])
    assert three.status()["cluster"]["moving"] == [3]
    assert three.ok("cluster", "move", "3", "--cancel").out == "slot 3 stays\n"
    assert three.status()["cluster"]["moving"] == []
    done = three("cluster", "move", "3", "--add", "nobody")
    assert (done.code, "is a replica already, or is not serving" in done.err) == (1, True)
    assert three("cluster", "transfer", "999", "b1").code == 1


@pytest.mark.slow
def test_a_command_for_a_slot_applies_to_its_shard(up: Up) -> None:
    register(up, "b1", "b2", "b3", feature_level=SHARDS)
    shards = [
        (each["first_slot"], each["last_slot"], each["primary"]) for each in up.status()["shards"]
    ]
    assert shards == [(0, 3, "b1"), (4, 7, "b2"), (8, 11, "b3")]
    assert ["4-7", "b2"] in [line.split()[:2] for line in up.ok("cluster", "status").lines]
    for slot in "56":
        done = up.ok("cluster", "transfer", slot, "b1")
        assert (done.out, done.err) == (
            f"b1 leads slot {slot} in epoch 2\n",
            "this applies to its whole shard: slots 4-7\n",
        )
    assert up.ok("cluster", "rebalance", "--json").json["transferred"] == 4
    up.ok("cluster", "rebalance", "--no-auto")
    register(up, "b4", feature_level=SHARDS)
    for slot in "23":
        moving = up.ok("cluster", "move", slot, "--add", "b4", "--remove", "b1", "--json").json
        assert (moving["slot"], moving["first_slot"], moving["adding"]) == (int(slot), 0, ["b4"])
    assert up.status()["cluster"]["moving"] == [0, 1, 2, 3]


@pytest.mark.slow
def test_elect_requires_lose_data(three: Up) -> None:
    assert three("cluster", "elect", "0", "b1").code == 2
    done = three("cluster", "elect", "0", "b1", "--lose-data")
    assert (done.code, "in-sync members that are serving" in done.err) == (1, True)


# --- One process each -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_meta_command_runs_a_meta_node(tmp_path: Path) -> None:
    ports = ["--port", "0", "--raft-port", "0", "--monitor-port", "-1"]
    command = [*COMMAND, "meta", *ports, "--data-dir", str(tmp_path / "m"), "--disk-reserve", "0"]
    process = Process([*command, "--token", "seen by nobody"], tmp_path / "meta.log", environment())
    process.spawn()
    line = process.read_line()
    assert " meta ready node=meta1 grpc=127.0.0.1:" in line
    assert "seen by nobody" not in Path(f"/proc/{process.pid}/cmdline").read_text()
    address = line.split("grpc=")[1].split()[0]
    assert Cli(None)("cluster", "status", "--meta", address).code == 4
    Cli(None).ok("cluster", "status", "--meta", address, "--cluster-token", "seen by nobody")
    process.drain_output()
    assert process.stop() == 0


def test_broker_without_cluster_is_a_usage_error(offline: Cli) -> None:
    done = offline("broker", "--port", "0")
    assert (done.code, "--node-id" in done.err) == (2, True)
    assert offline("meta", "--members", "nonsense").code == 2


def test_status_names_brokers_that_cannot_use_the_archive() -> None:
    heartbeats = {"b0": meta.HeartbeatRequest(), "b1": meta.HeartbeatRequest(archive_fails=True)}
    config = meta.ClusterConfig()
    status = ClusterStatus(meta.Delta(config=config), summary(config, [], []), [], heartbeats)
    assert status.problems() == ["b1 cannot use the archive: see the log of the broker"]


def test_status_names_brokers_that_have_lost_each_other() -> None:
    lost = {"b0": ["b1", "b2"], "b1": ["b0"], "b2": []}
    brokers = [meta.Broker(id=name, state=meta.ALIVE) for name in lost]
    heartbeats = {name: meta.HeartbeatRequest(lost_brokers=others) for name, others in lost.items()}
    status = ClusterStatus(
        meta.Delta(brokers=brokers), summary(meta.ClusterConfig(), [], []), [], heartbeats
    )
    assert status.problems() == ["no link between b0 and b1: check the network"]


def test_status_names_brokers_without_data_that_lack_links() -> None:
    lost = {"b0": ["new"], "new": ["b0", "stopped"], "linked": []}
    brokers = [meta.Broker(id=name, state=meta.ALIVE) for name in lost]
    view = meta.Delta(brokers=brokers, slots=[meta.Slot(replicas=["b0", "stopped"])])
    heartbeats = {name: meta.HeartbeatRequest(lost_brokers=others) for name, others in lost.items()}
    status = ClusterStatus(view, summary(meta.ClusterConfig(), [], []), [], heartbeats)
    assert (status.cuts, status.unlinked) == ([], ["new (to b0)"])


@pytest.mark.parametrize("followers", [{"m2"}, {"m2", "m3"}])
def test_status_names_meta_nodes_that_their_leader_lacks(followers: set[str]) -> None:
    roles = {"m1": "leader", "m2": "follower", "m3": "follower"}
    nodes = [{"node": name, "role": role, "term": 1} for name, role in roles.items()]
    nothing = summary(meta.ClusterConfig(), [], [])
    status = ClusterStatus(meta.Delta(), nothing, nodes, {}, meta_followers=frozenset(followers))
    causes = [problem.split(".")[0] for problem in status.problems()]
    expected = ["meta nodes are not connected with their leader m1: m3"]
    assert causes == ([] if "m3" in followers else expected)


def test_status_names_brokers_with_a_full_disk() -> None:
    brokers = [meta.Broker(id="b0", state=meta.ALIVE), meta.Broker(id="b1", state=meta.ALIVE)]
    heartbeats = {"b0": meta.HeartbeatRequest(), "b1": meta.HeartbeatRequest(disk_full=True)}
    status = ClusterStatus(
        meta.Delta(brokers=brokers), summary(meta.ClusterConfig(), [], []), [], heartbeats
    )
    assert status.problems() == ["the disk of b1 is full: add space, or delete messages"]


def test_status_names_machines_with_wrong_clocks() -> None:
    clocks = {"n0": -86_400.0, "b1": 12.3}
    status = ClusterStatus(meta.Delta(), summary(meta.ClusterConfig(), [], []), [], {}, clocks)
    [problem] = status.problems()
    assert problem.startswith("wrong clocks: b1 (+12 s), n0 (-86400 s)")
