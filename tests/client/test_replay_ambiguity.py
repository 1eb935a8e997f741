"""Two programs make the same calls, and need opposite decisions: docs/design/replay.md#limits.

Each reports "a" in its first run, and "b" after a retry. If the value is a token, the report must
not run again. If it is a status, the second report must not get the outcome of the first.
"""

import pytest

import mq9
from mq9.testing import ScriptError, simulate

pytestmark = pytest.mark.anyio


class Checkout:
    def __init__(self, argument, *, has_key):
        self.requested, self.reported = [], []
        self._argument, self._has_key = argument, has_key
        self._tokens = iter("ab")
        self._tries = 0

    async def charge(self):
        self._tries += 1
        if self._tries == 1:
            raise ConnectionError

    async def report(self, value):
        self.reported.append(value)
        return value

    async def function(self, _, task):
        token, status = next(self._tokens), "a"
        try:
            await task.step("charge", self.charge)
            status = "b"
        except ConnectionError as failure:
            raise mq9.RetryLater(1) from failure
        finally:
            if self._argument == "token":
                value, key = token, "once"
            else:
                value, key = status, status
            self.requested.append(value)
            step = mq9.StepOptions("report", key=key) if self._has_key else "report"
            receipt = await task.step(step, self.report, value)
        return receipt


@pytest.mark.parametrize("argument", ["token", "status"])
async def test_new_token_and_new_status_both_pause(argument):
    checkout = Checkout(argument, has_key=False)
    with pytest.raises(ScriptError, match=r"paused.*differs in `value`"):
        await simulate(checkout.function)
    assert (checkout.requested, checkout.reported) == (["a", "b"], ["a"])


@pytest.mark.parametrize(("argument", "reported"), [("token", ["a"]), ("status", ["a", "b"])])
async def test_key_tells_a_token_from_a_status(argument, reported):
    checkout = Checkout(argument, has_key=True)
    outcome = await simulate(checkout.function)
    assert (checkout.requested, checkout.reported) == (["a", "b"], reported)
    assert outcome.result == reported[-1]
