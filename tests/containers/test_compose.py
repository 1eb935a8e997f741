"""The compose file, as docs/run/deploy.md uses it."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from tests.containers.clients import on_host, python_in
from tests.containers.host import Host, until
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


class Project:
    def __init__(self, host: Host, results: Results, image: Image) -> None:
        self.host, self.results, self.image = host, results, image
        self.clients = on_host(host, results, image.name)

    def compose(self, *arguments: str, version: str = "", profile: str = "") -> str:
        """With --project-name and without --file, `down` would ignore the file and its profiles, unlike that of a user."""
        command = (
            "docker",
            "compose",
            "--project-name",
            PROJECT,
            "--file",
            str(self.image.source / "docker-compose.yml"),
        )
        variables = [
            f"MQ9_VERSION={version or self.image.tag}",
            *([f"COMPOSE_PROFILES={profile}"] if profile else []),
        ]
        return self.host.run("env", *variables, *command, *arguments)

    def left(self, kind: str, *options: str) -> list[str]:
        label = f"label=com.docker.compose.project={PROJECT}"
        return self.host.run("docker", kind, "ls", "--quiet", "--filter", label, *options).split()

    def up(self) -> Any:
        """Returns the status of the healthy cluster."""

        def healthy() -> Any:
            status = json.loads(
                self.compose(
                    "exec", "-T", "broker1", "mq9-entrypoint", "cluster", "status", "--json"
                )
            )
            is_settled = (
                len(status["brokers"]) == len(BROKERS)
                and not status["problems"]
                and not status["cluster"]["moving"]
            )
            return status if is_settled else None

        self.compose("up", "--detach", "--wait")
        return until("the cluster is healthy", healthy)

    def remove(self) -> None:
        with (self.results.folder / "compose.log").open("a") as file:
            file.write(self.compose("--profile", "*", "--ansi", "never", "logs", "--no-color"))
        self.compose("--profile", "*", "down", "--volumes", "--timeout", "0")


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
    assert len(shared.left("container", "--filter", "health=healthy")) == 7


def test_restart_of_each_broker_loses_nothing(running: Project) -> None:
    with running.clients.load("Compose: restart of each broker", PLANNED_S):
        for broker in BROKERS:
            running.compose("restart", "--no-deps", broker)
            running.up()


def test_killed_broker_loses_nothing(running: Project) -> None:
    with running.clients.load("Compose: killed broker", KILLED_S):
        running.compose("kill", "broker1")  # that of the clients
        running.up()


def test_application_container_survives_each_broker(running: Project) -> None:
    """Each broker stays away until the agent has finished a task, so all clients must fail over."""
    outside = replace(running.clients, url="nats://127.0.0.1:4220")
    inside = replace(
        outside,
        url="nats://balancer:4222",
        python=python_in(f"{PROJECT}_cluster", running.image.name),
    )

    def shout(text: str) -> str:
        return running.compose(
            "exec", "-T", "agent", "mq9", "task", "submit", "shout", text, "--wait", profile="agent"
        ).strip()

    running.compose("up", "--detach", "--wait", profile="agent")
    until(
        "the agent has registered",
        lambda: "shout" in running.compose("exec", "-T", "broker1", "mq9", "agent", "ls"),
    )
    with (
        inside.load("Compose: killed brokers, balancer from a container", KILLED_S),
        outside.load("Compose: killed brokers, balancer from the host", KILLED_S),
    ):
        for broker in BROKERS:
            running.compose("kill", broker)
            assert shout(broker) == broker.upper()
            running.up()
    agent = running.compose("ps", "--quiet", "agent", profile="agent").strip()
    assert (
        running.host.run("docker", "inspect", "--format", "{{.RestartCount}}", agent).strip() == "0"
    )
    running.compose(
        "up",
        "--detach",
        "--wait",
        "--no-deps",
        "--force-recreate",
        "balancer",
        "agent",
        profile="agent",
    )
    assert shout("new containers") == "NEW CONTAINERS"
    running.compose("down", "--volumes", "--timeout", "0", profile="agent")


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
    running.compose("--file", str(override), "up", "--detach", profile="prometheus")
    assert len(running.left("container")) == 8
    with running.clients.load("Compose: down, and up"):
        running.compose("down", profile="prometheus")
        assert running.left("container", "--all") == running.left("network") == []
        running.up()
    running.compose("down", "--volumes", "--timeout", "0", profile="prometheus")
    assert running.left("volume") == []


def test_version_selects_an_image_and_keeps_it(empty: Project, host: Host, earlier: Image) -> None:
    identity = ("docker", "image", "inspect", "--format", "{{.Id}}", earlier.name)
    before = host.run(*identity)
    empty.compose("--profile", "single", "up", "--detach", "--wait", version=earlier.tag)
    (container,) = empty.left("container")
    assert (
        host.run("docker", "inspect", "--format", "{{.Image}}", container)
        == host.run(*identity)
        == before
    )


def test_single_becomes_a_cluster(empty: Project) -> None:
    empty.compose("--profile", "single", "up", "--detach", "--wait")
    with empty.clients.load("Compose: single becomes a cluster"):
        empty.compose("--profile", "single", "down")
        status = empty.up()
    assert status["cluster"]["replication_factor"] == 3
    assert all(
        broker["leads"] + broker["follows"] == status["cluster"]["slots"]
        for broker in status["brokers"]
    )
