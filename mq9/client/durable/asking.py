"""A question of a function: it gets a stored answer, or ends the run.

The first run that reads an answer judges it, and stores the verdict as `fits`. If the answer does
not fit, the caller gets the question again, with the reason. Later runs follow the verdict, even if
their code would judge differently: the task may have acted on an accepted answer, and has ignored a
rejected one. snapshots.py says how an answer reaches the next run.
"""

import logging
import secrets
from collections.abc import Callable
from copy import deepcopy
from typing import Any, Final, NamedTuple

import msgspec

from mq9.client.data.sealing import new_id
from mq9.client.data.set_order import as_iterated
from mq9.client.data.values import encode_json, is_plain
from mq9.client.durable.questions import AnswerRules, AskOptions
from mq9.client.inspection.answer_use import AnswerUse
from mq9.client.inspection.native_limits import has_unseen_deadline
from mq9.client.inspection.step_functions import Argument
from mq9.client.inspection.timers import has_timer
from mq9.client.replay.calls import CHANGED, Mismatch
from mq9.client.replay.journal import ANSWER
from mq9.client.replay.machine import record_of
from mq9.client.replay.matching import Call
from mq9.client.replay.notices import refusal_notice
from mq9.client.runs.history import QUESTION, input_json
from mq9.client.runs.run import OpenCall, Run
from mq9.client.runs.snapshots import AS_JSON, FITS, Asked, Snapshot
from mq9.client.runs.waits import Wait
from mq9.client.tasks.refusals import false_if_refusal, has_refusal, is_refusal
from mq9.client.tasks.task import RetryLater, TaskFailed
from mq9.client.tasks.task_records import ANSWERED, SEALED_REFUSAL, Answered, check_name, result_in
from mq9.common.files import exact_json

log = logging.getLogger("mq9.client")

_REF_BITS: Final = 48  # JSON keeps such a number exactly in every language
# A field in the value of an answer: its first run has got a plain text because of `reads_text`.
_AS_TEXT: Final = "as_text"
_UPGRADE_WAIT_S: Final = 30  # between two attempts of a task whose broker ignores `approvers`
_REMEDY: Final = "pass `type=str` for a text, or use `task.approve` for an approval"


class DetailedQuestion(NamedTuple):
    """A question with a name, whose words for the person say more than what identifies it.

    A replay compares only `identity`, so the details can differ between releases. `words` is called
    only if the person is asked.
    """

    identity: Any
    words: Callable[[], Any]


def with_inferred_type(options: AskOptions, use: AnswerUse) -> AskOptions:
    """Without a type, the use of the answer in the asking function takes its place."""
    return options if options.get("type") is not None else {**options, "type": use}


async def ask(
    run: Run,
    snapshot: Snapshot,
    question: Any,
    name: str | None,
    options: AskOptions,
    *,
    is_exact: bool = False,
) -> Any:
    """See `RunningTask.ask`.

    With `is_exact`, a name gets no answer that was given to other words.
    """
    words = None
    if isinstance(question, DetailedQuestion):
        question, words = question
    if not run.link.current.task:
        raise TaskFailed(
            f"nobody can answer {question!r}, because the message was not sent with `submit`"
        )
    question, unsorted = _forms_of(question, snapshot)
    words = words or (lambda: question)
    rules = AnswerRules(options, is_sealed=run.link.is_sealed)
    run.begin_wait("ask")
    if name is not None:
        check_name(name, "ask")
        run.become_durable()
    while True:
        call = run.describe(ANSWER, name or QUESTION, input_json([question]))
        if unsorted != question:
            run.take_recorded_spelling(call, [input_json([unsorted])])
        call.placed, call.exact = name is not None, is_exact or name is None
        run.add_arguments(call, [Argument("question", 0, question)])
        call.unseen = (object(),)  # Equal words can concern different things.
        value = _saved_answer(run, snapshot, call, rules)
        if value is None:
            value = await _answer(run, snapshot, call, words=words, rules=rules)
        if value.get("default"):
            answer = rules.use.false_if_no(options.get("default", deepcopy(value["result"])))
        elif _is_accepted(value, rules):
            # The function gets a copy, because the next question stores this answer again.
            answer = rules.converted(deepcopy(result_in(value)))
        else:
            rules.set_refusal(_refusal(value, rules) or SEALED_REFUSAL)
            continue
        run.on_answered(name, record_of_answer(value))
        if rules.use.reads_text(answer) and not _was_plain_text(call, value):
            answer = false_if_refusal(answer)
        notify_of_refusal(run, call.name, answer, rules.use, _REMEDY)
        snapshot.may_have_refusals |= has_refusal(answer)
        return answer


def _forms_of(question: Any, snapshot: Snapshot) -> tuple[Any, Any]:
    """Return a question as the next run finds it, and as release 0.10 has written its sets."""
    json = exact_json.decode(encode_json(question, "question"))
    if is_plain(question):
        return json, json
    with as_iterated():
        unsorted = exact_json.decode(encode_json(question, "question"))
    earlier = [each.question for each in (*snapshot.answered, snapshot.interrupted) if each]
    return unsorted if unsorted in earlier else json, unsorted


def record_of_answer(value: dict[str, Any]) -> Answered:
    """Return who has answered. Without the broker's record, only a default is known as such."""
    return msgspec.convert(value.get(ANSWERED) or {"default": "default" in value}, Answered)


def _refusal(value: dict[str, Any], rules: AnswerRules) -> str:
    """Return why the present code refuses this answer if it is new, or else ""."""
    if rules.has_approvers and ANSWERED not in value:
        return "the broker has not confirmed that one of the approvers has answered"
    return rules.refusal_for(result_in(value))


def _was_plain_text(call: Call, value: dict[str, Any]) -> bool:
    """Return False if the task has already acted on a false refusal, as under release 0.8."""
    is_before_false_texts = call.record is not None and call.record.began.args is None
    return is_before_false_texts or _AS_TEXT in value


def notify_of_refusal(run: Run, name: str, answer: Any, use: AnswerUse, remedy: str) -> None:
    """Give a notice if the truth of this answer rests on a guess."""
    if not is_refusal(false_if_refusal(answer) if use.reads_text(answer) else answer):
        return
    notice = refusal_notice(name, is_false=not answer, remedy=remedy)
    if run.link.is_sealed:  # A row would tell the broker that the answer is no.
        log.warning("task %s: %s", run.link.current.task, notice.text)
    else:
        run.notify(notice)


async def _answer(
    run: Run, snapshot: Snapshot, call: Call, *, words: Callable[[], Any], rules: AnswerRules
) -> dict[str, Any]:
    async with run.begin(call) as opened:
        if not opened.is_new:
            value = await opened.value()
            if problem := _conversion_problem(value, rules):
                await opened.pause_for_type(problem)
            return value
        while (asked := _find_answer(snapshot, call)) is None:
            await _wait_for_answer(run, snapshot, opened, question=words(), rules=rules)
        await run.begin_new_work()
        asked.is_used = True
        await run.dispatcher.in_order_of_time(asked.time_ms or snapshot.answered.index(asked))
        asked.row = opened.row(ANSWER, _judged(asked, rules), ref=asked.row.ref)
        if asked.is_unread:  # Without a journal, each later run gets here too.
            opened.trace_wait("answer", "" if call.name == QUESTION else call.name)
        asked.is_unread = False
        opened.end(asked.row)
        return await opened.value()


def _find_answer(snapshot: Snapshot, call: Call) -> Asked | None:
    return next((each for each in snapshot.answered if _belongs_to(each, call)), None)


def _judged(asked: Asked, rules: AnswerRules) -> dict[str, Any]:
    """Return the value of an answer from the snapshot, with its verdict."""
    value: dict[str, Any] = asked.row.value
    if value.get("default"):
        fits = True
    elif value.get(FITS) is False:
        fits = False
    elif asked.is_unread:
        fits = not _refusal(value, rules)
        if fits and isinstance(value["result"], str) and not rules.fits_as_sent(result_in(value)):
            value = value | {AS_JSON: True}
    elif asked.is_repeated and AS_JSON not in value:
        # Release 0.7 has marked no rejection in a snapshot, but has asked the question again.
        fits = rules.fits_as_sent(result_in(value))
    else:
        # An earlier run has accepted it. No row depends on it, so if it cannot
        # become a value of the present type, a new answer is better than a pause.
        fits = _conversion_problem(value | {FITS: True}, rules) is None
    if rules.use.text_prefixes:
        return value | {FITS: fits, _AS_TEXT: True}
    return value | {FITS: fits}


def _is_accepted(value: dict[str, Any], rules: AnswerRules) -> bool:
    """Return the verdict on an answer.

    Release 0.6 has stored no verdict in a row. It has checked only the type and the choices.
    """
    if FITS in value:
        return bool(value[FITS])
    return rules.has_declared_form(result_in(value))


def _conversion_problem(value: dict[str, Any], rules: AnswerRules) -> ValueError | None:
    """Return why the present code cannot convert an accepted answer, or None if it can."""
    if value.get(FITS) and not value.get("default"):
        try:
            rules.converted(result_in(value))
        except ValueError as problem:
            return problem
    return None


def _belongs_to(asked: Asked, call: Call) -> bool:
    """Return whether an unused answer in the snapshot is meant for this call."""
    began, row = record_of(call).began, asked.row
    if asked.is_used or asked.is_saved or row.name != began.name:
        return False
    if asked.call:  # This is 0 if no journal has recorded the question.
        return asked.call == began.id
    has_its_place = (call.main or call.optional) and 0 < row.place == began.place
    return row.key in (began.key, f"{call.input}.0") or has_its_place


def _saved_answer(
    run: Run, snapshot: Snapshot, call: Call, rules: AnswerRules
) -> dict[str, Any] | None:
    """Return an answer from before the snapshot, if the function repeats its question.

    This is for a function that has saved before it became durable, and does not skip the question.
    A loop gets no old answer, and asks again.
    """
    saved = [each for each in snapshot.answered if each.is_saved]
    key = f"{call.input}.0"
    asked = next((each for each in saved if not each.is_used and each.row.key == key), None)
    if asked is None or call.placed:
        return None
    newer = [each for each in snapshot.answered if not each.is_saved]
    newer_inputs = {
        row.key.partition(".")[0] for row in (*run.store.rows, *(each.row for each in newer))
    }
    is_loop = any(each.row.key.partition(".")[0] in newer_inputs for each in saved)
    may_ask_anew = is_loop or not newer_inputs or run.replay.position
    if run.replay.matcher.has_read_snapshot and may_ask_anew:
        return None
    asked.is_used = True
    return _judged(asked, rules)


async def _wait_for_answer(
    run: Run, snapshot: Snapshot, opened: OpenCall, *, question: Any, rules: AnswerRules
) -> None:
    """Ask the question, which ends the run. This returns only if the run is parked."""
    if not run.is_durable:
        await run.dispatcher.settled()  # A branch beside this one may begin with a step.
        # Another branch can end the wait, or decide what the question is. Only a journal keeps
        # the question open while that branch continues, and records which of the two was first.
        has_branches = not run.dispatcher.is_sequential
        if has_branches or await has_timer() or await has_unseen_deadline(run.link.function):
            run.become_durable()
    await _pause_if_text_varies(run, snapshot, opened.call)
    await run.begin_new_work()
    if rules.has_approvers:
        await _defer_unless_enforced(run)
    asked = _new_question(run, snapshot, opened, question=question, rules=rules)
    await run.waits.wait(Wait(question=asked), at_once=not run.is_durable)


async def _defer_unless_enforced(run: Run) -> None:
    """End the attempt if a broker would ignore `approvers`, and so let anybody answer."""
    with run.dispatcher.holding():
        reply = await run.link.read("TASK.GET", run.link.name, {"limit": 0, "answers": True})
    if "answers" not in reply:
        reason = "questions with approvers need the newest release on all brokers"
        log.warning("task %s waits: %s", run.link.current.task, reason)
        await run.defer(RetryLater(_UPGRADE_WAIT_S, reason))


async def _pause_if_text_varies(run: Run, snapshot: Snapshot, call: Call) -> None:
    """The gate for a run without a journal: two unused answers mean that no answer will ever fit.

    A function with branches, or one that has read its snapshot, can leave answers unused.
    """
    is_plain = run.dispatcher.is_sequential and not run.replay.matcher.has_read_snapshot
    if run.is_durable or call.optional or not is_plain:
        return
    if sum(not (each.is_used or each.is_saved) for each in snapshot.answered) > 1:
        run.locate(call)
        advice = "its text differs in each run: make it in a step"
        run.dispatcher.stop(Mismatch(CHANGED, None, call, advice))
        await run.waits.halt()


def _new_question(
    run: Run, snapshot: Snapshot, opened: OpenCall, *, question: Any, rules: AnswerRules
) -> Asked:
    """Build the question that this run asks.

    A question that another wait has interrupted keeps its deadline and its envelope id.
    """
    # The record of a run that is not durable has no marks unless it needs them.
    if run.is_durable:
        ref = secrets.randbits(_REF_BITS)
    else:
        last_ref = max((each.row.ref for each in snapshot.answered), default=0)
        ref = last_ref + 1
    fields = rules.fields_with_schema(run.link.client.objects.payload_max)
    asked = Asked(question, opened.row(ANSWER, ref=ref), fields=fields)
    asked.call = record_of(opened.call).began.id if run.is_durable else 0
    earlier = snapshot.interrupted
    if earlier is not None and not _belongs_to(earlier, opened.call):
        earlier = None
    if run.link.is_sealed:
        # A sealed answer names the envelope of its question, and must fit no other question.
        asked.sealed_id = new_id()
        if earlier is not None and earlier.question == question:
            asked.sealed_id = earlier.sealed_id
    if run.is_durable and "timeout_ms" in rules.fields:
        now_ms = run.store.now_ms()
        asked.until_ms = now_ms + rules.fields["timeout_ms"]
        if earlier is not None and earlier.until_ms:
            asked.until_ms = min(asked.until_ms, earlier.until_ms)
            asked.fields["timeout_ms"] = max(asked.until_ms - now_ms, 1)
    return asked
