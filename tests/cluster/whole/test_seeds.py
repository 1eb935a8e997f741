"""Seeds find no fault in the product, they repeat exactly, and they find the faults of controls.py."""

from contextlib import closing

import pytest

from tests.cluster.consistency.history import PORCUPINE
from tests.cluster.whole.controls import CONTROLS
from tests.cluster.whole.runner import Job, Simulator, run_shared
from tests.interop.programs import prepare

pytestmark = pytest.mark.slow

_IN_CI = ("hung_disk", "early_confirmation")  # one for liveness, and one for consistency
# A change of the product shifts the timing of a seed, so a control gets its faults with several.
_TIMINGS = 30


@pytest.fixture(autouse=True)
def checker() -> None:
    """Only this process can skip a test because Go is missing."""
    prepare(PORCUPINE)


@pytest.mark.parametrize(
    "seeds",
    [range(1, 9), pytest.param(range(9, 301), marks=pytest.mark.long)],
    ids=["few", "many"],
)
def test_seeds_find_no_fault(seeds: range) -> None:
    for seed in seeds:
        outcome = run_shared(Job.of_seed(seed))
        replay = f"python -m tests.cluster.whole --seed {seed} --log"
        assert not outcome.problem, f"{replay}\n{outcome.output}{outcome.problem}"


def test_seed_has_the_same_history_in_another_process(monkeypatch: pytest.MonkeyPatch) -> None:
    job = Job.of_seed(2)
    first = run_shared(job)
    monkeypatch.setenv("PYTHONHASHSEED", "123")
    with closing(Simulator()) as other:
        assert other.run(job._replace(seed=3)).digest != first.digest
        assert other.run(job).digest == first.digest


def test_controls_fit_the_source() -> None:
    for control in CONTROLS.values():
        compile(control.source(), control.path, "exec")


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=[pytest.mark.long] * (name not in _IN_CI)) for name in CONTROLS],
)
def test_past_fault_is_found(name: str) -> None:
    control = CONTROLS[name]
    jobs = (Job.of_seed(control.seed)._replace(seed=control.seed + n) for n in range(_TIMINGS))
    with closing(Simulator(name)) as faulty:
        finding = next((job for job in jobs if control.symptom in faulty.run(job).problem), None)
    assert finding is not None
    assert not run_shared(finding).problem
