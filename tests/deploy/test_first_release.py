"""The `docker run` line and the compose file of release 0.1 with the present image.

A single server generates a token, because everybody could connect, and brokers of a cluster do not start. The messages name the
variable to add, and then clients work without credentials.
"""

from pathlib import Path

import pytest

from meta_service.settings import resolve as resolve_meta
from mq9.common.config.settings import resolve
from mq9.errors import RequestError
from tests.deploy.composition import (
    BROKERS,
    ENTRYPOINT,
    METAS,
    ROOT,
    Composition,
    image_environment,
    program_path,
    services,
)
from tests.support.process import Process

FILE = Path(__file__).with_name("compose-first-release.yml")  # unchanged
ADDED = {"MQ9_OPEN": "true"}
with_old_file = pytest.mark.parametrize("composition", [FILE], indirect=True, ids=["old"])


@pytest.mark.slow
def test_docker_run_names_the_missing_variable(tmp_path: Path) -> None:
    """docker run --rm -p 127.0.0.1:4222:4222 -v mq9:/var/lib/mq9 mq9:0.1.0"""
    env = {
        **image_environment(),
        "MQ9_DATA_DIR": str(tmp_path),
        "PATH": program_path(),
        "PYTHONPATH": str(ROOT),
    }
    flags = ["--port", "0", "--monitor-port", "-1", "--metrics-port", "-1", "--embedding", "none"]
    server = Process([str(ENTRYPOINT), "server", *flags], tmp_path / "log", env)
    server.spawn()
    server.read_line()
    assert server.stop() == 0
    assert "MQ9_OPEN=true" in server.log
    assert resolve({}, env | ADDED).open


def test_only_this_variable_is_missing_in_the_compose_file() -> None:
    secrets = {
        "MQ9_CLUSTER_TOKEN": "from a file",
        "MQ9_META_TOKEN": "from a file",
        "MQ9_META_SECRET": "from a file",
    }
    old = {
        name: image_environment() | service.get("environment", {}) | secrets
        for name, service in services({}, FILE).items()
    }
    for name in (*BROKERS, "single"):
        with pytest.raises(RequestError, match="MQ9_OPEN=true"):
            resolve({}, old[name])
        assert resolve({}, old[name] | ADDED).open
    for name in METAS:
        assert resolve_meta({}, old[name]).node == name


@with_old_file
@pytest.mark.slow
def test_single_broker_of_the_compose_file_starts(composition: Composition) -> None:
    composition.services["single"]["environment"] |= ADDED
    process = composition.spawn("single")
    process.read_line()
    process.drain_output()
    composition.wait_healthy("single")


@pytest.mark.slow
@pytest.mark.timeout(400)
@with_old_file
def test_cluster_of_the_compose_file_starts(composition: Composition) -> None:
    for name in BROKERS:
        composition.services[name]["environment"] |= ADDED
    composition.up()
