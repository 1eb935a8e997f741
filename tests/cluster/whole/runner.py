"""Lets a test run in the simulation, which needs a process of its own (system.py).

All tests of a session share one helper process. It imports the product once, and forks for each job.
"""

import atexit
import inspect
import os
import pickle
import subprocess
import sys
from collections.abc import Awaitable, Callable
from functools import cache, wraps
from pathlib import Path
from typing import Any, NamedTuple

Scenario = Callable[..., Awaitable[Any]]


class Job(NamedTuple):
    """One simulation: an async function that gets a `Cluster`, and these arguments."""

    module: str
    function: str
    arguments: dict[str, Any]
    seed: int
    prints_log: bool = False

    @classmethod
    def of_seed(cls, seed: int) -> Job:
        """Return the job in which the seed chooses the workloads and the faults."""
        return cls("tests.cluster.whole.run", "run", {"seed": seed}, seed)


class Outcome(NamedTuple):
    """The result of a job."""

    problem: str  # empty if there is none
    simulated_s: float
    digest: str  # of the log and the result, with their times
    output: str = ""  # the end of the log, if there is a problem
    result: Any = None  # what the function has returned


class Simulator:
    """A helper process. `control` names a fault of controls.py, which its product then has."""

    def __init__(self, control: str = "") -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", "tests.cluster.whole", "--serve", "--control", control],
            cwd=Path(__file__).parents[3],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )

    def run(self, job: Job) -> Outcome:
        assert self._process.stdin
        assert self._process.stdout
        pickle.dump(job, self._process.stdin)
        self._process.stdin.flush()
        outcome: Outcome = pickle.load(self._process.stdout)
        return outcome

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


@cache
def _shared_simulator() -> Simulator:
    simulator = Simulator()
    atexit.register(simulator.close)
    return simulator


def run_shared(job: Job) -> Outcome:
    """Run a job in the helper process that all tests share."""
    try:
        return _shared_simulator().run(job)
    except BaseException:  # After a timeout, the next test would get the outcome of this one.
        _shared_simulator().close()
        _shared_simulator.cache_clear()
        raise


def simulated(scenario: Scenario) -> Callable[..., None]:
    """Turn an async function, whose first parameter is a `Cluster`, into a test.

    Its other parameters come from `parametrize`. MQ9_SIMULATION_SEED selects another schedule.
    """

    @wraps(scenario)
    def test(**arguments: Any) -> None:
        seed = int(os.environ.get("MQ9_SIMULATION_SEED", "1"))
        job = Job(scenario.__module__, scenario.__name__, arguments, seed)
        outcome = run_shared(job)
        sys.stdout.write(outcome.output)
        assert not outcome.problem, outcome.problem

    signature = inspect.signature(scenario)
    parameters = list(signature.parameters.values())[1:]
    vars(test)["__signature__"] = signature.replace(parameters=parameters)
    vars(test)["scenario"] = vars(test).pop("__wrapped__")
    return test
