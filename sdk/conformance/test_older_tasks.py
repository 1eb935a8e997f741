"""Tasks that the broker and a client of the previous release have suspended finish without a repeated step."""

from dataclasses import replace
from pathlib import Path

import pytest

import mq9
from sdk.conformance.sdks import LANGUAGES, PROGRAMS, driver_command
from sdk.conformance.suspending import Scene
from tests.conftest import MakeServer
from tests.interop.programs import prepare
from tests.support.releases import PREVIOUS, extract, packages_of, running_in
from tests.support.server import COMMAND

# `long`, because they build each client of that release
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1200)]


@pytest.fixture(scope="module")
def old_tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tree = packages_of(PREVIOUS, tmp_path_factory.mktemp("release"))
    extract(PREVIOUS, tree, "sdk", "tests")
    return tree


def old_driver_command(language: str, tree: Path) -> list[str]:
    if language == "python":
        return [*running_in(tree), *driver_command(language)]
    return prepare(replace(PROGRAMS[language], root=tree / "sdk"))


@pytest.mark.parametrize("language", LANGUAGES)
async def test_suspended_tasks_finish(
    language: str, old_tree: Path, start_server: MakeServer
) -> None:
    old, new = old_driver_command(language, old_tree), driver_command(language)
    server = start_server(command=[*running_in(old_tree), *COMMAND], embedding="none")
    async with mq9.connect(server.url) as client:
        before = Scene(client, language)
        async with before.working(old, server.url) as worker:
            ids = await before.suspend_tasks(worker)

    server.command = COMMAND
    server.restart()
    async with mq9.connect(server.url) as client:
        after = Scene(client, language)
        async with after.working(new, server.url) as worker:
            await after.finish_tasks(worker, ids, before.steps)
