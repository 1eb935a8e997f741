"""A backup of a cluster is of one moment: while it runs, after a stop, after a crash, and with one command for each directory."""

import asyncio
import os
import shlex
import signal
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import mq9
from broker_node.maintenance.backup_moment import back_up_parts, remote_part
from broker_node.maintenance.backup_part import LocalPart
from broker_node.maintenance.cluster_files import load
from broker_node.storage.directory import LOCK_FILE
from mq9.errors import Mq9Error
from tests.cli.cluster_up import end, start
from tests.cli.conftest import COMMAND, Cli
from tests.meta.cluster import until
from tests.support.server import ServerProcess

SETTINGS = {
    "MQ9_META_SESSION_S": "15",
    "MQ9_META_LEASE_S": "10",
    "MQ9_EMBEDDING": "none",
    "MQ9_DISK_RESERVE": "0",
}
WAYS = [(f"in.{number}", f"out.{number}") for number in range(6)]


def _part(name: str, steps: list[str], **replies: list[Any]) -> Callable[..., Any]:
    """A broker, or with `hold_log` a meta node, that records its steps."""

    def call(step: str, *_: object) -> Any:
        steps.append(step)
        return (
            replies[step].pop(0)
            if step in replies
            else {"is_broker": "hold_log" not in replies, "store": name}.get(step)
        )

    return call


def test_moment_is_searched_again_if_a_broker_has_continued() -> None:
    steps: list[str] = []
    parts = [
        _part("b1", steps, resume=[True, True]),
        _part("b2", steps, resume=[False, True]),
        _part("longer log of an older term", steps, hold_log=[[1, 9], [1, 9]]),
        _part("newest log", steps, hold_log=[[1, 5], [2, 7]]),
        _part("joining", steps, hold_log=[[], []]),
    ]
    assert back_up_parts(parts, 0) == ["b1", "b2", None, "newest log", None]
    assert steps[5:] == 2 * [*2 * ["pause"], *3 * ["hold_log"], *2 * ["resume"]] + 3 * ["store"]
    with pytest.raises(Mq9Error, match="did not pause together"):
        back_up_parts(
            [
                _part("b1", steps, resume=[False] * 100),
                _part("meta", steps, hold_log=[[1, 1]] * 100),
            ],
            0,
        )
    with pytest.raises(Mq9Error, match="meta nodes too"):
        back_up_parts([_part("b1", steps)])


def test_part_that_is_down_is_left_out_if_the_others_suffice() -> None:
    def parts(gap: str) -> list[Callable[..., Any]]:
        down = remote_part("b2", len, lambda: b"")
        meta = _part("meta", steps, hold_log=[[1, 1]], find_gap=[gap])
        return [_part("b1", steps, resume=[True]), down, meta]

    steps: list[str] = []
    with pytest.raises(Mq9Error, match="needs the missing parts: 3 slots"):
        back_up_parts(parts("3 slots"))
    assert "store" not in steps
    warnings: list[str] = []
    assert back_up_parts(parts(""), warn=warnings.append) == ["b1", None, "meta"]
    assert ["b2 has ended" in line for line in warnings] == [True]


@pytest.mark.slow
def test_backup_needs_a_holder_and_a_meta_majority(tmp_path: Path) -> None:
    end(start(tmp_path, nodes=1, metas=1, **SETTINGS))
    with (
        closing(LocalPart(tmp_path / "broker1", print)) as broker,
        closing(LocalPart(tmp_path / "meta1", print)) as meta,
    ):
        broker.hold()
        meta.hold()
        assert meta.find_gap([broker.disk_id()], 1) == ""
        assert "no complete copy of" in meta.find_gap(["of another disk"], 1)
        assert "only 0 of 1 meta nodes" in meta.find_gap([broker.disk_id()], 0)


@pytest.mark.slow
def test_commit_of_a_server_that_does_not_pause_is_noticed(
    server: ServerProcess, tmp_path: Path, offline: Cli
) -> None:
    """A single server ignores the request, as a broker of an earlier release does. The copy lacks what comes after the moment."""
    with (
        closing(LocalPart(server.data_dir, lambda part, _: part.copy(tmp_path / "copy"))) as part,
        server.raw() as client,
    ):
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "before"})
        part.pause()
        client.call(b"$mq9.AI.MAILBOX.CREATE", {"name": "after"})
        assert not part.resume()
        server.stop()
        part.store("")
    assert offline.ok("verify", str(tmp_path / "copy")).out.endswith(
        "rows of 1 mailboxes are intact\n"
    )


async def _work(client: mq9.Client, source: str, target: str, *, until_empty: bool = False) -> None:
    """Acknowledge each input with an output. Without `until_empty`, also send the next input."""
    while not until_empty or (await client.mailbox_info(source)).groups[0].lag:
        if not until_empty:
            await client.send(source, os.urandom(8).hex())
        for message in await client.fetch(
            source, group_name="g", deliver="earliest", max_wait_s=1, fence=True, ack_wait_s=5
        ):
            try:
                await client.ack(
                    source,
                    "g",
                    message.msg_id,
                    fence=message.fence,
                    sends=[{"to": target, "payload": message.text}],
                )
            except mq9.DeliveryLost:
                continue


async def _while_working(directory: Path, action: Callable[[], object]) -> None:
    async with mq9.connect(list(load(directory).client_urls.values()), timeout_s=60) as client:
        await asyncio.gather(*(client.mailbox_create(name) for way in WAYS for name in way))
        workers = [asyncio.create_task(_work(client, *way)) for way in WAYS]
        for _, target in WAYS:
            assert await client.fetch(target, deliver="earliest", max_wait_s=30)
        await asyncio.to_thread(action)
        for worker in workers:
            worker.cancel()
        await asyncio.gather(*workers, return_exceptions=True)


async def _check_outputs(directory: Path) -> None:
    async with mq9.connect(list(load(directory).client_urls.values()), timeout_s=60) as client:

        async def texts(name: str) -> list[str]:
            found: list[mq9.Message] = []
            while page := await client.fetch(
                name,
                deliver="from_id",
                from_id=found[-1].msg_id + 1 if found else 1,
                num_msgs=1000,
                max_wait_s=0,
            ):
                found += page
            return sorted(message.text for message in found)

        await asyncio.gather(*(_work(client, *way, until_empty=True) for way in WAYS))
        for source, target in WAYS:
            inputs = await texts(source)

            async def have_arrived(target: str = target, count: int = len(inputs)) -> bool:
                return len(await texts(target)) >= count

            await until("the last outputs to reach their slot", have_arrived, 30)
            assert await texts(target) == inputs != []


def _back_up_each(cli: Cli, directory: Path, backup: Path) -> None:
    names = [*load(directory).brokers, *load(directory).meta]
    targets = {name: backup / ("meta" if name.startswith("meta") else name) for name in names}
    commands = [
        shlex.join([*COMMAND, "backup", str(directory / name), str(target)])
        for name, target in targets.items()
    ]
    assert len(cli.ok("cluster", "backup", *commands).lines) == len(load(directory).brokers) + 1


@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "way",
    [
        pytest.param("running", marks=pytest.mark.slow),
        pytest.param("each directory", marks=pytest.mark.long),
        pytest.param("partly crashed", marks=pytest.mark.long),
    ],
)
def test_each_input_has_one_output_after_a_restore(tmp_path: Path, way: str) -> None:
    directory, backup, restored = tmp_path / "cluster", tmp_path / "backup", tmp_path / "restored"
    metas = 1 if way == "running" else 3
    up = start(directory, "--no-restart", nodes=3, metas=metas, **SETTINGS)

    def back_up() -> None:
        if way == "partly crashed":
            os.kill(
                int((directory / "broker2" / LOCK_FILE).read_text().split("pid=")[1].split()[0]),
                signal.SIGKILL,
            )
            os.kill(int((directory / "meta1" / "mq9-meta.lock").read_text()), signal.SIGKILL)
        if way == "each directory":
            _back_up_each(up.cli, directory, backup)
        else:
            up.cli.ok("backup", str(directory), str(backup))

    try:
        asyncio.run(_while_working(directory, back_up))
    finally:
        up.process.stop()
    if way == "each directory":
        for name in (*load(directory).brokers, *load(directory).meta):
            up.cli.ok(
                "restore",
                str(backup / ("meta" if name.startswith("meta") else name)),
                str(restored / name),
            )
        (restored / "cluster.json").write_bytes((directory / "cluster.json").read_bytes())
    else:
        up.cli.ok("restore", str(backup), str(restored))
    up = start(restored, nodes=3, metas=metas, **SETTINGS)
    try:
        asyncio.run(_check_outputs(restored))
    finally:
        end(up)
    assert "different moments" not in (restored / "broker1.log").read_text()


@pytest.mark.slow
def test_brokers_of_different_moments_are_reported(tmp_path: Path) -> None:
    directory, restored = tmp_path / "cluster", tmp_path / "restored"
    up = start(directory, nodes=2, metas=1, **SETTINGS)
    try:
        for name in ("broker1", "broker2", "meta1"):
            copied = up.cli.ok("backup", str(directory / name), str(tmp_path / name))
            back = up.cli.ok("restore", str(tmp_path / name), str(restored / name))
            assert ["different moments" in each.err for each in (copied, back)] == 2 * [
                name != "meta1"
            ]
    finally:
        end(up)
    (restored / "cluster.json").write_bytes((directory / "cluster.json").read_bytes())
    up = start(restored, nodes=2, metas=1, **SETTINGS)

    async def is_logged() -> bool:
        return (
            "broker2 and this broker were restored from backups of different moments"
            in (restored / "broker1.log").read_text()
        )

    try:
        asyncio.run(until("the error in the log", is_logged))
    finally:
        end(up)


def test_command_that_fails_ends_the_backup(offline: Cli, tmp_path: Path) -> None:
    result = offline(
        "cluster",
        "backup",
        shlex.join([*COMMAND, "backup", str(tmp_path / "absent"), str(tmp_path / "backup")]),
    )
    assert (
        result.code,
        "cannot be read" in result.err,
        "has ended before the backup" in result.err,
    ) == (3, True, True)


def test_directory_instead_of_a_command_gets_advice(offline: Cli, tmp_path: Path) -> None:
    assert "for a directory, use `mq9 backup`" in offline("cluster", "backup", str(tmp_path)).err
