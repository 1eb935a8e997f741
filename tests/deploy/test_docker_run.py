"""The `docker run` lines of the manual, with real mounts and users, but without a container engine."""

import os
import re
import stat
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from tests.containers.host import until
from tests.deploy import namespaces
from tests.deploy.composition import ENTRYPOINT, HEALTHCHECK
from tests.deploy.namespaces import USER, Container, new_volume

Run = Callable[..., Container]
FETCH = ("fetch", "a.box", "--deliver", "earliest", "--raw")

pytestmark = [
    pytest.mark.skipif(
        not namespaces.is_supported(), reason="needs root, and the namespaces of Linux"
    ),
    pytest.mark.timeout(600),
]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    started: list[Container] = []

    def start(
        volumes: Mapping[str, Path], *arguments: str, user: int = USER, **variables: str
    ) -> Container:
        started.append(
            Container(
                tmp_path / f"container{len(started)}", volumes, *arguments, user=user, **variables
            )
        )
        return started[-1]

    yield start
    for container in started:
        if container.process.running:
            container.stop()


def _store_message(container: Container) -> None:
    container.mq9("mailbox", "create", "a.box")
    container.mq9("send", "a.box", "hello")


@pytest.mark.slow
@pytest.mark.parametrize(("user", "workers"), [(USER, "1"), (54321, "2")])
def test_new_container_has_the_messages_and_the_token(
    run: Run, tmp_path: Path, user: int, workers: str
) -> None:
    """docker run -p 4222:4222 -p 9090:9090 -v mq9-data:/data IMAGE"""
    volume = new_volume(tmp_path / "volume")
    first = run({"/data": volume}, user=user, MQ9_WORKERS=workers)
    line = first.ready_line()
    assert line.endswith(" data=/data/broker")
    token = first.mq9("token")
    assert len(token) == 64
    assert token not in line + first.process.log
    assert "mq9-entrypoint token" in first.process.log
    assert "MQ9_OPEN=true" in first.process.log
    assert stat.S_IMODE((volume / "broker" / "client.token").stat().st_mode) == 0o600
    assert first.execute("mq9", "mailbox", "ls").returncode == 4
    assert first.execute("mq9", "mailbox", "ls", "--token", token).returncode == 0
    assert first.execute(HEALTHCHECK).returncode == 0
    _store_message(first)
    assert "#key=" in first.mq9("console")
    assert "backup of /data/broker" in first.mq9("backup", "/data", "/data/monday")
    assert re.match(r"/data/broker(/broker1)?: returned", first.mq9("trim", "/data"))
    first.stop()

    second = run({"/data": volume}, user=user)
    second.ready_line()
    assert (second.mq9("token"), second.mq9(*FETCH)) == (token, "hello")
    if workers != "1":  # a backup is refused while the server removes a worker
        until("broker2 to be removed", lambda: "broker2 has handed over" in second.process.log)
    assert "backup of /data/broker" in second.mq9("backup", "/var/lib/mq9/broker", "/data/tuesday")


@pytest.mark.slow
def test_volume_at_the_default_path_keeps_its_data(run: Run, tmp_path: Path) -> None:
    old, new = new_volume(tmp_path / "old"), new_volume(tmp_path / "new")
    first = run({"/var/lib/mq9": old}, MQ9_OPEN="true")
    assert first.ready_line().endswith(" data=/var/lib/mq9/broker")
    _store_message(first)
    assert first.execute(ENTRYPOINT, "token").returncode == 1
    assert "mq9-entrypoint" not in first.process.log
    first.stop()

    second = run({"/var/lib/mq9": old, "/data": new}, MQ9_TOKEN="own")
    second.ready_line()
    assert (second.mq9(*FETCH), second.mq9("token")) == ("hello", "own")
    assert "/data is not used" in second.process.log
    second.mq9("backup", "/var/lib/mq9/broker", "/data/monday")
    second.mq9("restore", "/data/monday", "/data/broker")
    second.stop()

    assert (
        "both /var/lib/mq9/broker and /data/broker contain data"
        in run({"/var/lib/mq9": old, "/data": new}).failure()
    )
    chosen = run({"/var/lib/mq9": old, "/data": new}, MQ9_DATA_DIR="/var/lib/mq9/broker")
    assert chosen.ready_line().endswith(" data=/var/lib/mq9/broker")
    chosen.stop()
    chosen = run({"/var/lib/mq9": old, "/data": new}, "server", "--data-dir", "/data/broker")
    assert chosen.ready_line().endswith(" data=/data/broker")
    assert chosen.mq9(*FETCH) == "hello"
    assert chosen.mq9("token") == (new / "broker" / "client.token").read_text().strip()


@pytest.mark.slow
def test_folder_of_the_host_needs_its_owner(run: Run, tmp_path: Path) -> None:
    """docker run -v /data/mq9:/data IMAGE. The engine creates a missing folder for root."""
    folder = tmp_path / "host"
    folder.mkdir(mode=0o755)
    log = run({"/data": folder}).failure()
    assert "user 10001 cannot write to /data" in log
    assert "chown -R 10001:10001" in log
    assert "--user" not in log
    os.chown(folder, 1000, 1001)
    assert "--user 1000:1001" in run({"/data": folder}, "meta").failure()
    assert "/data is read-only" in run({"/data:ro": folder}, user=1000).failure()
    meta = run({"/data": folder}, "meta", user=1000)
    assert meta.ready_line().endswith(" data=/data/meta")
    assert "backup of /data/meta" in meta.mq9("backup", "/data", "/data/monday")
    assert "cannot connect" not in meta.execute(HEALTHCHECK).stderr  # it has found the role


@pytest.mark.slow
def test_container_without_a_volume_warns(run: Run) -> None:
    container = run({})
    container.ready_line()
    assert "a new container starts empty" in container.process.log
