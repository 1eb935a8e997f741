"""A replayed exception has the `__context__` that it had in the first run."""

import asyncio
import json
from typing import Any

import pytest

import mq9
from mq9.client.replay.stored_errors import chain_of, restored_error, stored_with_contexts
from mq9.testing import simulate

pytestmark = pytest.mark.anyio


def time_out() -> None:
    raise TimeoutError


def charge() -> None:
    try:
        time_out()
    except TimeoutError:
        raise RuntimeError("bank")  # noqa: B904  # The implicit context is the subject.


async def charge_async() -> None:
    charge()


async def charge_in_task() -> None:
    await asyncio.create_task(charge_async())


def with_context(context: BaseException) -> Exception:
    failure = RuntimeError("bank")
    failure.__context__ = context
    return failure


@pytest.mark.parametrize("attempts", [None, 1])
@pytest.mark.parametrize("in_handler", [False, True])
@pytest.mark.parametrize("work", [charge, charge_async, charge_in_task])
async def test_replay_has_the_context(work: Any, in_handler: bool, attempts: int | None) -> None:
    seen = []

    async def pay(task: mq9.RunningTask) -> None:
        try:
            time_out()
        except TimeoutError as handled:
            handled.args = ("of the caller",)
            if in_handler:
                await task.step("charge", work, attempts=attempts)
        await task.step("charge", work, attempts=attempts)

    async def function(_: None, task: mq9.RunningTask) -> None:
        try:
            await pay(task)
        except (RuntimeError, mq9.TaskFailed) as failure:
            chain = chain_of(failure, with_context=True)
            seen.append([(repr(each.__context__), each.__suppress_context__) for each in chain])
        await task.sleep("night", 3600)

    await simulate(function)
    assert len(seen) > 1
    if in_handler and work is charge_in_task:
        # Python does not link the error of another task to that of the caller. A replay does.
        seen = [seen[0][:-1], seen[-1][:-2]]
    assert seen[0] == seen[-1]


def test_exception_of_the_caller_is_not_stored() -> None:
    handled = KeyError("hunter2")
    assert "hunter2" not in repr(stored_with_contexts(with_context(with_context(handled)), handled))


def test_suppressed_context_is_not_stored() -> None:
    failure = with_context(KeyError("hunter2"))
    failure.__suppress_context__ = True
    stored = stored_with_contexts(failure, None)
    assert "hunter2" not in repr(stored)
    assert restored_error(stored).__suppress_context__


def test_unknown_class_of_a_context_becomes_its_base() -> None:
    stored = stored_with_contexts(with_context(TimeoutError()), None)
    stored["context"]["type"] = "gone:SlowBank"
    assert type(restored_error(stored).__context__) is OSError


def test_cycle_of_contexts_ends() -> None:
    context = TimeoutError()
    failure = context.__context__ = with_context(context)
    assert "context" not in stored_with_contexts(failure, None)["context"]


def test_large_contexts_displace_no_member_of_a_group() -> None:
    members = [with_context(ValueError("x" * 30_000)) for _ in range(100)]
    stored = stored_with_contexts(ExceptionGroup("all", members), None)
    assert len(json.dumps(stored)) < 350_000
    assert repr(restored_error(stored).args[1]) == repr(members)
