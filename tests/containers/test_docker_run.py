"""One server with `docker run`, without any variable."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator
from typing import Any

import pytest

import mq9
from tests.containers.clients import Clients, Ledger, on_host
from tests.containers.host import Host, until
from tests.containers.images import Image
from tests.containers.results import Results

PORTS = ("-p", "127.0.0.1:4222:4222", "-p", "127.0.0.1:9090:9090")
METRICS = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:9090/metrics').read().decode())"


class Server:
    """One container at a time, with two named volumes and a folder of the host."""

    def __init__(self, host: Host, results: Results, image: Image) -> None:
        self.host, self.results, self.image = host, results, image
        self.name = f"mq9-test-{secrets.token_hex(3)}"
        self.volume, self.old_volume = f"{self.name}-data", f"{self.name}-old"
        self.folder = host.work / self.name
        self.folder.mkdir(mode=0o755)

    def state(self) -> Any:
        return json.loads(self.host.run("docker", "inspect", self.name))[0]["State"]

    def log(self) -> str:
        done = self.host.attempt("docker", "logs", self.name)
        return done.stdout + done.stderr

    def remove(self) -> None:
        with (self.results.folder / "docker-run.log").open("a") as file:
            file.write(self.log())
        self.host.attempt("docker", "rm", "--force", "--volumes", self.name)

    def _replace(self, options: tuple[str, ...], image: Image) -> None:
        self.remove()
        self.host.run(
            "docker", "run", "--detach", "--name", self.name, *PORTS, *options, image.name
        )

    def start(self, *options: str, image: Image | None = None) -> None:
        """Replace the container, and wait until the new one is healthy."""

        def is_healthy() -> bool:
            state = self.state()
            assert state["Running"], self.log()
            return bool(state["Health"]["Status"] == "healthy")

        self._replace(options, image or self.image)
        until("the container is healthy", is_healthy)

    def refusal(self, *options: str) -> str:
        """The log of a container that must not start."""
        self._replace(options, self.image)
        assert self.host.run("docker", "wait", self.name, timeout_s=60).strip() != "0"
        assert "Traceback" not in self.log()
        return self.log()

    def clients(self, token: str = "") -> Clients:
        token = (
            token or self.host.run("docker", "exec", self.name, "mq9-entrypoint", "token").strip()
        )
        return on_host(self.host, self.results, self.image.name, token)

    def fill(self, token: str = "") -> Ledger:
        with self.clients(token).sending("docker run") as ledger:
            return ledger

    def in_folder(self, script: str) -> None:
        mount = ("--volume", f"{self.folder}:/folder", "--user", "0")
        self.host.run(
            "docker", "run", "--rm", *mount, "--entrypoint", "sh", self.image.name, "-c", script
        )


@pytest.fixture
def single(host: Host, results: Results, image: Image) -> Iterator[Server]:
    server = Server(host, results, image)
    yield server
    server.remove()
    host.run("docker", "volume", "rm", "--force", server.volume, server.old_volume)
    server.in_folder("find /folder -mindepth 1 -delete")
    server.folder.rmdir()


def test_volume_at_data_survives_a_new_container(single: Server) -> None:
    options = ("-v", f"{single.volume}:/data")
    single.start(*options)
    with single.clients().load("docker run: new container, named volume"):  # with the same token
        single.start(*options)


def test_generated_token_is_required_and_not_logged(single: Server) -> None:
    single.start("-v", f"{single.volume}:/data")
    clients = single.clients()
    assert "mq9-entrypoint token" in single.log()
    assert clients.token not in single.log()
    create = (
        "docker",
        "run",
        "--rm",
        "--network",
        "host",
        "--entrypoint",
        "mq9",
        single.image.name,
        "mailbox",
        "create",
        "box",
    )
    assert single.host.attempt(*create).returncode
    single.host.run(*create, "--token", clients.token)
    assert "mq9_build_info" in single.host.run(*clients.python, "-c", METRICS)


def test_workers_publish_their_metrics(single: Server) -> None:
    single.start("-v", f"{single.volume}:/data", "-e", "MQ9_WORKERS=2")
    assert f'version="{mq9.__version__}"' in single.host.run(
        *single.clients().python, "-c", METRICS
    )


def test_unwritable_folder_names_a_remedy_that_works(single: Server) -> None:
    options = ("-v", f"{single.folder}:/data")
    log = single.refusal(*options)
    assert "chown -R 10001:10001" in log
    assert "--user" not in log  # root owns the folder, and the server should not run as root
    single.in_folder("chown 10001 /folder")
    single.start(*options)
    with single.clients().load("docker run: new container, folder of the host"):
        single.start(*options)


def test_another_user_keeps_its_data_in_a_folder(single: Server) -> None:
    single.in_folder("chown 1234:1234 /folder")
    options = ("-v", f"{single.folder}:/data", "--user", "1234:1234")
    single.start(*options)
    with single.clients().load("docker run: new container, --user"):
        single.start(*options)


def test_volume_of_an_earlier_image_keeps_working(single: Server, earlier: Image) -> None:
    options = ("-v", f"{single.old_volume}:/var/lib/mq9", "-e", "MQ9_TOKEN=secret")
    single.start(*options, image=earlier)
    with single.clients("secret").load(
        f"docker run: volume of {earlier.tag.removeprefix('test-')}"
    ):
        single.start(*options)


def test_data_in_both_places_is_refused(single: Server) -> None:
    new, old = ("-v", f"{single.volume}:/data"), ("-v", f"{single.old_volume}:/var/lib/mq9")
    single.start(*old)
    single.start(*new)
    ledger = single.fill()
    log = single.refusal(*new, *old)
    assert "/data" in log
    assert "/var/lib/mq9" in log
    single.start(*new)
    assert single.clients().count(ledger) == {"lost": 0, "twice": 0}


def test_stop_with_clients_exits_with_0(single: Server, results: Results) -> None:
    """Docker kills a container that needs more than 10 s, and then the exit code is 137."""
    single.start("-v", f"{single.volume}:/data")
    with single.clients().load("docker stop, and start"):
        begin_s = time.monotonic()
        single.host.run("docker", "stop", single.name)
        results.remark("docker stop with clients", f"took {time.monotonic() - begin_s:.1f} s")
        assert single.state()["ExitCode"] == 0
        single.host.run("docker", "start", single.name)
