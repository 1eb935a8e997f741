"""Tasks that each client of an earlier release has left in a fixture finish without a repeated step.

tests/storage/suspended/record.py writes the fixtures, so these tests build no earlier client.
"""

from collections.abc import Iterator

import pytest

import mq9
from sdk.conformance.sdks import LANGUAGES, driver_command
from sdk.conformance.suspending import Scene
from tests.storage.suspended.recording import Recording, names, needs_this_machine, serve

# The first test of a language builds its client.
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.timeout(1200), needs_this_machine]


@pytest.fixture(scope="module", params=names("clients"))
def recording(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Recording]:
    with serve(request.param, tmp_path_factory.mktemp("recording"), downtime_s=3600) as served:
        yield served


@pytest.mark.parametrize("language", LANGUAGES)
async def test_stored_tasks_finish(recording: Recording, language: str) -> None:
    command, notes = driver_command(language), recording.notes[language]
    async with mq9.connect(recording.url, **recording.credentials) as client:
        scene = Scene(client, language)
        async with scene.working(command, recording.url, **recording.credentials) as worker:
            await scene.finish_tasks(worker, notes["tasks"], notes["steps"])
