"""Decides before each step whether a draining worker continues its task, or hands it over.

A step that the end of the worker interrupts runs twice, so the task goes to a successor as soon as
there is one. Without a successor it would stay half done, so the worker continues while the next
step can be expected to end in time.
"""

from mq9.client.runs.run import Run
from mq9.common.config.limits import DRAIN_OTHER_STEP_S_MAX, DRAIN_RESERVE_S
from mq9.errors import Mq9Error


async def must_hand_over(run: Run, step_name: str) -> bool:
    """Whether the task must leave its draining worker before the step begins."""
    worker = run.link.worker
    needed_s = expected_s(step_name, *run.link.longest_step) + DRAIN_RESERVE_S
    if worker.drain_left_s() < needed_s:
        return True
    with run.waits.work():
        has_successor = await _has_successor(run)
    await run.waits.enter()  # the function may have ended during the request
    return has_successor or worker.drain_left_s() < needed_s


def expected_s(step_name: str, longest_s: float, longest_name: str) -> float:
    """The expected duration of a step, from the longest step that its run has executed."""
    if step_name == longest_name:
        return longest_s
    return min(longest_s, DRAIN_OTHER_STEP_S_MAX)


async def _has_successor(run: Run) -> bool:
    """True if the broker cannot say: a hand-over repeats no step."""
    try:
        return bool((await run.link.read_queue()).get("successor", True))
    except Mq9Error:
        return True
