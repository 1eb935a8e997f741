"""A question of a function: it gets a stored answer, or ends the run. snapshots.py says how the answer reaches the next run."""

from __future__ import annotations

import asyncio
import secrets
import sys
from contextlib import suppress
from typing import Any, Final

import msgspec

from mq9.client.data.values import encode_json
from mq9.client.durable.call_sites import use_of_ask
from mq9.client.durable.questions import AnswerRules, AskOptions
from mq9.client.runs.history import ANSWER, Call, input_json, unnamed_question
from mq9.client.runs.run import Run
from mq9.client.runs.snapshots import Asked, Snapshot
from mq9.client.runs.waits import Wait
from mq9.client.tasks.task import TaskFailed
from mq9.client.tasks.task_records import check_name, result_in

_REF_BITS: Final = 48  # JSON keeps such a number exactly in every language


def with_inferred_type(options: AskOptions) -> AskOptions:
    """For a method `ask`: without a type, the use of the answer in the function that has called it is the type."""
    if options.get("type") is not None:
        return options
    caller = sys._getframe(2)  # noqa: SLF001  # documented
    return {**options, "type": use_of_ask(caller.f_code, caller.f_lasti)}


async def ask(run: Run, snapshot: Snapshot, question: Any, name: str | None, options: AskOptions) -> Any:
    """See `RunningTask.ask`."""
    if not run.link.current.task:
        raise TaskFailed(f"nobody can answer {question!r}, because the message was not sent with `submit`")
    question = msgspec.json.decode(encode_json(question, "question"))  # as the next run finds it
    rules = AnswerRules(options, is_sealed=run.link.is_sealed)
    run.begin_wait("ask")
    if name is None:
        call = unnamed_question(run.history.secret, question)
    else:
        check_name(name, "ask")
        run.become_durable()
        call = run.history.call(ANSWER, name, input_json([question]), has_place=True)
    while (row := await run.find(ANSWER, call)) is not None:
        value = await run.value(row)
        await run.flush()
        if value.get("default"):
            return rules.use.false_if_no(options.get("default", value["result"]))
        with suppress(ValueError):  # then the caller gets the question again
            return rules.accepted(result_in(value))
    await asyncio.sleep(0)  # a branch beside this one may begin with a step
    await run.begin_new_work()
    return await run.waits.wait(Wait(question=_new_question(run, snapshot, question, call, rules)), at_once=not run.is_durable)


def _new_question(run: Run, snapshot: Snapshot, question: Any, call: Call, rules: AnswerRules) -> Asked:
    """A question that another wait has interrupted keeps its deadline."""
    # The record of a run that is not durable has no marks unless it needs them.
    ref = secrets.randbits(_REF_BITS) if run.is_durable else max((each.row.ref for each in snapshot.answered), default=0) + 1
    asked = Asked(question, call.row(ANSWER, ref=ref), fields=rules.fields)
    if run.is_durable and "timeout_ms" in rules.fields:
        now_ms, earlier = run.store.now_ms(), snapshot.interrupted
        asked.until_ms = now_ms + rules.fields["timeout_ms"]
        if earlier is not None and earlier.until_ms and earlier.row.name == call.name:
            asked.until_ms = min(asked.until_ms, earlier.until_ms)
            asked.fields["timeout_ms"] = max(asked.until_ms - now_ms, 1)
    return asked
