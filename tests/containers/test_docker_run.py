"""One server in a container, with the options that a user gives to `docker run`."""

import secrets
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
from testcontainers.core.container import DockerContainer
from testcontainers.core.wait_strategies import HealthcheckWaitStrategy

import mq9
from tests.containers.clients import Clients, Ledger, on_host
from tests.containers.host import COMMAND_S, Host
from tests.containers.images import Image
from tests.containers.results import Results

PORTS = {"4222": ("127.0.0.1", 4222), "9090": ("127.0.0.1", 9090)}
METRICS = "import urllib.request; print(urllib.request.urlopen('http://127.0.0.1:9090/metrics').read().decode())"

# For each path in the container, a volume or a folder of the host.
Mounts = Mapping[str, str | Path]


class Server:
    """One container at a time, with two named volumes and a folder of the host."""

    def __init__(self, host: Host, results: Results, image: Image) -> None:
        self.host, self.results, self.image = host, results, image
        self.name = f"mq9-test-{secrets.token_hex(3)}"
        self.volume, self.old_volume = f"{self.name}-data", f"{self.name}-old"
        self.folder = host.work / self.name
        self.folder.mkdir(mode=0o755)
        self._container: DockerContainer | None = None

    @property
    def container(self) -> DockerContainer:
        assert self._container, "no container was started"
        return self._container

    def run(self, *command: str) -> str:
        """Run a command in the container that must succeed, and return its output."""
        code, output = self.container.exec(list(command))
        assert code == 0, output
        return output.decode().strip()

    def log(self) -> str:
        return b"".join(self.container.get_logs()).decode()

    def exit_code(self) -> int:
        """Waits until the container has ended. `DockerContainer.wait` has no time limit."""
        return int(self.container.get_wrapped_container().wait(timeout=60)["StatusCode"])

    def stop(self) -> int:
        """Stop the container as `docker stop` does, and return its exit code. `DockerContainer.stop` would kill and remove it."""
        self.container.get_wrapped_container().stop()
        return self.exit_code()

    def remove(self) -> None:
        """Kill the container, and remove it with its anonymous volumes."""
        if not self._container:
            return
        if self._container.status != "not_started":
            with (self.results.folder / "docker-run.log").open("a") as file:
                file.write(self.log())
        self._container.stop()
        self._container = None

    def _replace(self, mounts: Mounts, image: Image, *, tmpfs: str = "", **options: Any) -> None:
        self.remove()
        volumes = [(str(source), target, "rw") for target, source in mounts.items()]
        self._container = DockerContainer(image.name, name=self.name, volumes=volumes, **options)
        self._container.ports.update(PORTS)  # `with_bind_ports` would publish them on all addresses
        if tmpfs:
            self._container.with_tmpfs_mount(tmpfs)
        self._container.start()

    def start(self, mounts: Mounts, *, image: Image | None = None, **options: Any) -> None:
        """Replace the container, and wait until the new one is healthy. `options` are those of DockerContainer."""
        self._replace(mounts, image or self.image, **options)
        healthy = HealthcheckWaitStrategy().with_startup_timeout(int(COMMAND_S))
        try:
            healthy.wait_until_ready(self.container)
        except (RuntimeError, TimeoutError) as failure:
            failure.add_note(self.log())
            raise

    def refusal(self, mounts: Mounts) -> str:
        """The log of a container that must not start."""
        self._replace(mounts, self.image)
        assert self.exit_code() != 0
        assert "Traceback" not in self.log()
        return self.log()

    def clients(self, token: str = "") -> Clients:
        token = token or self.run("mq9-entrypoint", "token")
        return on_host(self.host, self.results, self.image.name, token)

    def fill(self, token: str = "") -> Ledger:
        with self.clients(token).sending("docker run") as ledger:
            return ledger

    def in_folder(self, script: str) -> None:
        with DockerContainer(
            self.image.name,
            entrypoint=["sh", "-c", script],
            volumes=[(str(self.folder), "/folder", "rw")],
            user="0",
        ) as shell:
            assert shell.wait() == 0, shell.get_logs()


@pytest.fixture
def single(host: Host, results: Results, image: Image) -> Iterator[Server]:
    server = Server(host, results, image)
    yield server
    server.remove()
    host.run("docker", "volume", "rm", "--force", server.volume, server.old_volume)
    server.in_folder("find /folder -mindepth 1 -delete")
    server.folder.rmdir()


def test_volume_at_data_survives_a_new_container(single: Server) -> None:
    mounts = {"/data": single.volume}
    single.start(mounts)
    with single.clients().load("docker run: new container, named volume"):  # with the same token
        single.start(mounts)


def test_generated_token_is_required_and_not_logged(single: Server) -> None:
    single.start({"/data": single.volume})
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
    single.start({"/data": single.volume}, env={"MQ9_WORKERS": "2"})
    assert f'version="{mq9.__version__}"' in single.host.run(
        *single.clients().python, "-c", METRICS
    )


def test_unwritable_folder_names_a_remedy_that_works(single: Server) -> None:
    mounts = {"/data": single.folder}
    log = single.refusal(mounts)
    assert "chown -R 10001:10001" in log
    assert "--user" not in log  # root owns the folder, and the server should not run as root
    single.in_folder("chown 10001 /folder")
    single.start(mounts)
    with single.clients().load("docker run: new container, folder of the host"):
        single.start(mounts)


def test_another_user_keeps_its_data_in_a_folder(single: Server) -> None:
    single.in_folder("chown 1234:1234 /folder")
    mounts = {"/data": single.folder}
    single.start(mounts, user="1234:1234")
    with single.clients().load("docker run: new container, --user"):
        single.start(mounts, user="1234:1234")


def test_volume_of_an_earlier_image_keeps_working(single: Server, earlier: Image) -> None:
    mounts, variables = {"/var/lib/mq9": single.old_volume}, {"MQ9_TOKEN": "secret"}
    single.start(mounts, env=variables, image=earlier)
    with single.clients("secret").load(
        f"docker run: volume of {earlier.tag.removeprefix('test-')}"
    ):
        single.start(mounts, env=variables)


def test_data_in_both_places_is_refused(single: Server) -> None:
    new, old = {"/data": single.volume}, {"/var/lib/mq9": single.old_volume}
    single.start(old)
    single.start(new)
    ledger = single.fill()
    log = single.refusal(new | old)
    assert "/data" in log
    assert "/var/lib/mq9" in log
    single.start(new)
    assert single.clients().count(ledger) == {"lost": 0, "twice": 0}


def test_stop_with_clients_exits_with_0(single: Server, results: Results) -> None:
    """Docker kills a container that needs more than 10 s, and then the exit code is 137."""
    single.start({"/data": single.volume})
    with single.clients().load("docker stop, and start"):
        begin_s = time.monotonic()
        code = single.stop()
        results.remark("docker stop with clients", f"took {time.monotonic() - begin_s:.1f} s")
        assert code == 0
        single.container.get_wrapped_container().start()


def test_server_needs_no_privileges(single: Server) -> None:
    """The container has the restrictions of the compose file."""
    single.start(
        {},
        env={"MQ9_TOKEN": "test token"},
        tmpfs="/tmp",  # noqa: S108  # a mount
        read_only=True,
        cap_drop=["ALL"],
        security_opt=["no-new-privileges:true"],
    )
    assert single.run("id", "-u") == "10001"
    assert single.run("grep", "CapBnd", "/proc/1/status").split() == ["CapBnd:", "0" * 16]
    assert single.run("grep", " / ", "/proc/1/mounts").split()[3].startswith("ro,")
    ledger = single.fill("test token")
    assert ledger.acknowledged
    assert single.clients("test token").count(ledger) == {"lost": 0, "twice": 0}
    assert single.stop() == 0
