"""Fixtures for the scenarios on a real engine and a real Kubernetes. README.md describes how to run them."""

import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.containers.host import Host, select_host
from tests.containers.images import Image, build_checkout, build_earlier
from tests.containers.release import Release
from tests.containers.results import Results

SCENARIO_S = 1200
_RESULTS = pytest.StashKey[Results]()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.path.is_relative_to(Path(__file__).parent):
            item.add_marker("containers")
            # the first build takes longer
            item.add_marker(pytest.mark.timeout(SCENARIO_S, func_only=True))


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    if results := config.stash.get(_RESULTS, None):
        terminalreporter.section("scenarios")
        terminalreporter.write_line(
            f"{results.table.read_text()}\nThis table and all logs are in {results.folder}"
        )


@pytest.fixture(scope="session")
def host() -> Iterator[Host]:
    host = select_host()
    with host.docker(), pytest.MonkeyPatch.context() as environment:
        # The fixtures remove their containers. Ryuk, which testcontainers would start for that, needs an image registry.
        environment.setenv("TESTCONTAINERS_RYUK_DISABLED", "true")
        if host.engine_url:
            environment.setenv("DOCKER_HOST", host.engine_url)
        yield host


@pytest.fixture(scope="session")
def results(host: Host, pytestconfig: pytest.Config) -> Results:
    pytestconfig.stash[_RESULTS] = Results(
        host.folder / "results" / time.strftime("%Y-%m-%dT%H-%M-%S")
    )
    return pytestconfig.stash[_RESULTS]


@pytest.fixture(scope="session")
def image(host: Host) -> Image:
    return build_checkout(host)


@pytest.fixture(scope="session")
def earlier(host: Host) -> Image:
    return build_earlier(host)


@pytest.fixture(scope="session")
def kubernetes(host: Host, image: Image) -> Iterator[Host]:
    with host.kubernetes():
        host.share(image.name)
        yield host


@pytest.fixture
def new_release(
    kubernetes: Host, results: Results, image: Image
) -> Iterator[Callable[[str], Release]]:
    """new_release(name) is a namespace in which nothing is installed yet."""
    made: list[Release] = []

    def make(name: str) -> Release:
        made.append(Release(kubernetes, results, image, name))
        return made[-1]

    yield make
    for release in made:
        release.close()
