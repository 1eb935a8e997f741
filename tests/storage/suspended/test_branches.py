"""Tasks that an earlier release has suspended in concurrent branches finish, and repeat no step."""

from collections.abc import Iterator
from functools import partial
from typing import Any, Final, NamedTuple

import pytest

import mq9
from tests.meta.cluster import until
from tests.storage.suspended.branches import OLD_SIGNALS, WAITS, BranchingShop
from tests.storage.suspended.programs import HOUR_S
from tests.storage.suspended.recording import Recording, names, needs_this_machine, serve

pytestmark = [pytest.mark.anyio, pytest.mark.slow, needs_this_machine]
TIMEOUT_S: Final = 30


class Ending(NamedTuple):
    """What a task still gets, which steps it must then run, and what its branches return."""

    outcome: Any
    steps: tuple[str, ...]
    signals: tuple[str, ...] = ()
    answer: int | None = None


ALL_WAITS: Final = Ending(
    [
        ["old open sleep", None, "new close sleep"],
        ["old open signal", "new", "new close signal"],
        ["old open question", 3, "new close question"],
        ["old open subtask", ["old pack sleep", None], "new close subtask"],
        ["old open backoff", "new charge", "new close backoff"],
    ],
    steps=("charge", *(f"close {wait}" for wait in WAITS)),
    signals=("paid",),
    answer=3,
)
ENDINGS: Final = {
    "gather": ALL_WAITS,
    "task_group": ALL_WAITS,
    "anyio_group": ALL_WAITS,
    "nested": Ending(
        [
            ["new load left 1", "old load left 2", "new join left"],
            ["old load right 1", "new load right 2", "new join right"],
        ],
        steps=("load left 1", "load right 2", "join left", "join right"),
        signals=("right 2", "left 1"),
    ),
    "fan_out": Ending(
        [
            ["old fetch 0", "new store 0"],
            ["old fetch 1", "old store 1"],
            ["old fetch 2", "old store 2"],
            ["old fetch 3", "new store 3"],
            ["new fetch 4", "new store 4"],
            ["new fetch 5", "new store 5"],
        ],
        steps=("fetch 4", "fetch 5", "store 0", "store 3", "store 4", "store 5"),
        signals=("go 5", "go 3", "go 4", "go 0"),
    ),
    "fan_out_of_subtasks": Ending(
        [
            ["old pack quick", None],
            ["old pack sleep", None],
            ["old pack question", 3],
            ["new pack quick", None],
        ],
        steps=("pack quick",),
        answer=3,
    ),
    "open_race": Ending([3, "new won question"], steps=("won question",), answer=3),
    "decided_race": Ending(["old", "old won signal"], steps=()),
    "equal_steps": Ending(
        ["new count stock", "old count stock"], steps=("count stock",), signals=("left",)
    ),
}


@pytest.fixture(scope="module", params=names("branches"))
def recording(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Recording]:
    directory = tmp_path_factory.mktemp("recording")
    with serve(request.param, directory, downtime_s=2 * HOUR_S) as served:
        yield served


@pytest.mark.parametrize("program", OLD_SIGNALS)
async def test_branches_continue_after_their_waits(recording: Recording, program: str) -> None:
    shop, ending = BranchingShop(program, is_old=False), ENDINGS[program]
    notes = recording.notes[program]
    async with mq9.connect(recording.url, **recording.credentials) as client, shop.working(client):
        task = client.task(notes["task"])
        if ending.answer is not None:
            await until("an open question", partial(task.answer, ending.answer), TIMEOUT_S)
        for signal in ending.signals:
            assert await task.signal(signal, "new")
        result = await task.result(timeout_s=TIMEOUT_S)
    assert result == ["old reserve tea", ending.outcome, "new ship tea"]
    assert sorted(shop.calls) == sorted([*ending.steps, "ship tea"])
    if "charge" in ending.steps:  # its first try has failed, and the bank knows this key
        assert shop.keys["charge"] == notes["keys"]["charge"]
