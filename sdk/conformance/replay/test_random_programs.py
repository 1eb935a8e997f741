"""A replay observes what the first run has observed, or the task pauses."""

from collections import Counter

import pytest

from sdk.conformance.replay.contract_programs import generate_in_contract
from sdk.conformance.replay.interpreters import interpreter_command
from sdk.conformance.replay.trials import run_trials
from sdk.conformance.sdks import LANGUAGES
from tests.conftest import MakeServer

pytestmark = pytest.mark.anyio


@pytest.fixture(params=LANGUAGES)
def interpreter(request: pytest.FixtureRequest) -> list[str]:
    return interpreter_command(request.param)


@pytest.mark.parametrize(
    "count",
    [pytest.param(24, marks=pytest.mark.slow), pytest.param(10_000, marks=pytest.mark.long)],
)
async def test_replay_is_faithful(
    interpreter: list[str], start_server: MakeServer, count: int
) -> None:
    """The seed fixes the program. Its timing and its results differ each time."""
    verdicts = await run_trials(start_server(storage="memory").url, interpreter, range(count))
    counts = Counter(each.name for each in verdicts)
    assert not [each for each in verdicts if each.is_fault], counts
    assert sum(len(each.runs) for each in verdicts) > 2 * count, "the interpreter forces no replays"


@pytest.mark.parametrize(
    "count",
    [pytest.param(16, marks=pytest.mark.slow), pytest.param(1000, marks=pytest.mark.long)],
)
async def test_contract_holds(interpreter: list[str], start_server: MakeServer, count: int) -> None:
    """Within the contract, each task completes without a warning, a notice or a pause."""
    url = start_server(storage="memory").url
    verdicts = await run_trials(url, interpreter, range(count), in_contract=True)
    assert not [each for each in verdicts if each.name in ("wrong", "stuck")]
    disturbed = [each for each in verdicts if each.name != "right"]
    if any(each.was_starved for each in disturbed):
        pytest.skip(f"the machine was too slow: a replay may have stalled: {disturbed[0].detail}")
    assert not disturbed
    assert sum(len(each.runs) for each in verdicts) > count, "the interpreter forces no replays"


@pytest.mark.long
async def test_loop_does_not_react_to_an_error_it_has_not_got(
    interpreter: list[str], start_server: MakeServer
) -> None:
    """In a tenth of the trials, an item fails while the loop makes steps for earlier results."""
    program = generate_in_contract(70_028)
    url = start_server(storage="memory").url
    verdicts = await run_trials(
        url,
        interpreter,
        range(64),
        in_contract=True,
        contract_program=lambda seed: program | {"seed": seed},
    )
    assert {each.name for each in verdicts} == {"right"}
