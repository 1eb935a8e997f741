"""The compose file, as docs/run/deploy.md uses it."""

import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from testcontainers.compose import DockerCompose

from tests.containers.clients import on_host, python_in
from tests.containers.host import Host, execute, output_of, until
from tests.containers.images import Image
from tests.containers.results import (
    IDLE_GOAL_PERCENT,
    IDLE_S,
    KILLED_S,
    PLANNED_S,
    Results,
    verdict,
)
from tests.deploy.composition import services
from tests.support.real_time import block_for

PROJECT = "mq9-containers"
BROKERS = ("broker1", "broker2", "broker3")


def run_command(compose: DockerCompose, *arguments: str) -> None:
    """Run a command of Compose for which testcontainers has no call. Its `stop` is `down --volumes`, which deletes the data."""
    output_of(execute([*compose.docker_compose_command(), *arguments]))


def output_in(compose: DockerCompose, service: str, *command: str) -> str:
    """Run a command in a container that must succeed, and return its output."""
    output, _, _ = compose.exec_in_container(list(command), service)
    return output.strip()


class Project:
    """The containers, networks and volumes of the compose file, under a name that no project of the user has."""

    def __init__(self, host: Host, results: Results, image: Image) -> None:
        self.host, self.results, self.image = host, results, image
        self.clients = on_host(host, results, image.name)
        self.cluster = self.compose()  # with the profile of the file .env

    def compose(
        self, *variables: str, overrides: Sequence[Path] = (), **options: Any
    ) -> DockerCompose:
        """Compose for this project. `variables` are NAME=VALUE, and `options` are those of DockerCompose."""
        defaults = (f"COMPOSE_PROJECT_NAME={PROJECT}", f"MQ9_VERSION={self.image.tag}")
        # The paths are absolute, because a command in the test machine does not keep its working directory.
        files = [self.image.source / "docker-compose.yml", *overrides]
        return DockerCompose(
            self.image.source,
            compose_file_name=[str(file) for file in files],
            docker_command_path=self.host.docker_script(*defaults, *variables),
            **options,
        )

    def left(self, kind: str, *options: str) -> list[str]:
        label = f"label=com.docker.compose.project={PROJECT}"
        return self.host.run("docker", kind, "ls", "--quiet", "--filter", label, *options).split()

    def up(self) -> Any:
        """Returns the status of the healthy cluster."""

        def healthy() -> Any:
            status = json.loads(
                output_in(self.cluster, "broker1", "mq9-entrypoint", "cluster", "status", "--json")
            )
            is_settled = (
                len(status["brokers"]) == len(BROKERS)
                and not status["problems"]
                and not status["cluster"]["moving"]
            )
            return status if is_settled else None

        self.cluster.start()
        return until("the cluster is healthy", healthy)

    def remove(self) -> None:
        everything = self.compose(profiles=["*"])
        with (self.results.folder / "compose.log").open("a") as file:
            file.writelines(everything.get_logs())
        everything.stop()


@pytest.fixture(scope="module")
def shared(host: Host, results: Results, image: Image) -> Iterator[Project]:
    host.provide_haproxy(services({})["balancer"]["image"])
    project = Project(host, results, image)
    project.remove()
    yield project
    project.remove()


@pytest.fixture
def running(shared: Project) -> Project:
    shared.up()
    return shared


@pytest.fixture
def empty(shared: Project) -> Iterator[Project]:
    shared.remove()
    yield shared
    shared.remove()


def _percent(host: Host, seconds: float) -> float:
    begin_s, used_s = time.monotonic(), host.processor_s()
    block_for(seconds)
    return 100 * (host.processor_s() - used_s) / (time.monotonic() - begin_s)


def test_idle_cluster_stays_healthy(shared: Project, host: Host, results: Results) -> None:
    """Measures the whole machine, because the engine needs more for a health check than the check itself."""
    shared.remove()
    without = _percent(host, IDLE_S / 6)
    shared.up()
    _percent(host, IDLE_S / 3)  # the start has ended
    percent = _percent(host, IDLE_S) - without
    goal = verdict(f"{IDLE_GOAL_PERCENT} %", is_met=percent < IDLE_GOAL_PERCENT)
    results.remark(
        "Compose: seven idle containers",
        f"{percent:.1f} % of a processor, with health checks and engine",
        goal,
    )
    assert [container.Health for container in shared.cluster.get_containers()] == ["healthy"] * 7


def test_three_brokers_behave_like_one(running: Project) -> None:
    urls = [
        f"nats://127.0.0.1:{running.cluster.get_service_port(broker, 4222)}" for broker in BROKERS
    ]
    assert urls == [f"nats://127.0.0.1:{port}" for port in (4222, 4223, 4224)]
    trip = running.clients.run("round_trip.py", *urls)
    assert trip["fetched"] == [[trip["sent"], "hello"]]


def test_restart_of_each_broker_loses_nothing(running: Project) -> None:
    with running.clients.load("Compose: restart of each broker", PLANNED_S):
        for broker in BROKERS:
            run_command(running.cluster, "restart", "--no-deps", broker)
            running.up()


def test_killed_broker_loses_nothing(running: Project) -> None:
    with running.clients.load("Compose: killed broker", KILLED_S):
        run_command(running.cluster, "kill", "broker1")  # that of the clients
        running.up()


def test_application_container_survives_each_broker(running: Project) -> None:
    """Each broker stays away until the agent has finished a task, so all clients must fail over."""
    outside = replace(running.clients, url="nats://127.0.0.1:4220")
    inside = replace(
        outside,
        url="nats://balancer:4222",
        python=python_in(f"{PROJECT}_cluster", running.image.name),
    )
    with_agent = running.compose("COMPOSE_PROFILES=agent")

    def shout(text: str) -> str:
        return output_in(with_agent, "agent", "mq9", "task", "submit", "shout", text, "--wait")

    with_agent.start()
    until(
        "the agent has registered",
        lambda: "shout" in output_in(with_agent, "broker1", "mq9", "agent", "ls"),
    )
    with (
        inside.load("Compose: killed brokers, balancer from a container", KILLED_S),
        outside.load("Compose: killed brokers, balancer from the host", KILLED_S),
    ):
        for broker in BROKERS:
            run_command(running.cluster, "kill", broker)
            assert shout(broker) == broker.upper()
            running.up()
    assert with_agent.get_container("agent").get_container_info().RestartCount == 0
    run_command(with_agent, "up", "--wait", "--no-deps", "--force-recreate", "balancer", "agent")
    assert shout("new containers") == "NEW CONTAINERS"
    with_agent.stop()


def test_down_keeps_only_the_data(running: Project, host: Host) -> None:
    """Prometheus has the image of mq9 here, because the test machine reaches no registry."""
    override = host.work / "prometheus.json"
    service = {
        "image": running.image.name,
        "entrypoint": ["sleep", "infinity"],
        "init": True,
        "healthcheck": {"disable": True},
    }
    override.write_text(json.dumps({"services": {"prometheus": service}}))
    profile = "COMPOSE_PROFILES=prometheus"
    running.compose(profile, overrides=[override], wait=False).start()
    assert len(running.left("container")) == 8
    with running.clients.load("Compose: down, and up"):
        run_command(running.compose(profile), "down")
        assert running.left("container", "--all") == running.left("network") == []
        running.up()
    running.compose(profile).stop()
    assert running.left("volume") == []


def test_version_selects_an_image_and_keeps_it(empty: Project, host: Host, earlier: Image) -> None:
    identity = ("docker", "image", "inspect", "--format", "{{.Id}}", earlier.name)
    before = host.run(*identity).strip()
    single = empty.compose(f"MQ9_VERSION={earlier.tag}", profiles=["single"])
    single.start()
    (container,) = single.get_containers()
    assert container.get_container_info().Image == host.run(*identity).strip() == before


def test_single_becomes_a_cluster(empty: Project) -> None:
    single = empty.compose(profiles=["single"])
    single.start()
    with empty.clients.load("Compose: single becomes a cluster"):
        run_command(single, "down")
        status = empty.up()
    assert status["cluster"]["replication_factor"] == 3
    assert all(
        broker["leads"] + broker["follows"] == status["cluster"]["slots"]
        for broker in status["brokers"]
    )
