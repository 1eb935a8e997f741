"""A question without a type: "no" never approves, and a function that wants the text still gets it."""

import asyncio
import enum
import logging
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest

import mq9
from mq9.testing import After, InOrder, simulate
from tests.client.answers import NO, UNUSABLE, YES

pytestmark = pytest.mark.anyio


async def condition(_: str, task: mq9.RunningTask) -> str:
    if not await task.ask("Pay?"):
        return "kept"
    return "paid"


def variable_without_async(text: str, task: Any) -> str:
    is_approved = False
    if text:
        is_approved = task.ask("Pay?", name="pay")
    return "paid" if text and is_approved else "kept"


async def logged(_: str, task: mq9.RunningTask) -> str:
    answer = await task.ask("Pay?")
    print(f"the answer is {answer!r}")  # noqa: T201  # the use under test
    logging.getLogger("shop").debug("the answer is %s", answer)
    await task.progress({"approved": answer})
    return "paid" if answer else "kept"


async def unless_small(text: str, task: mq9.RunningTask) -> str:
    is_approved = text == "small" or await task.ask("Pay?")
    return "paid" if is_approved else "kept"


async def with_a_helper(_: str, task: mq9.RunningTask) -> str:
    async def confirm() -> bool:
        return await task.ask("Pay?")

    return "paid" if await confirm() else "kept"


async def reported(_: str, task: mq9.RunningTask) -> str:
    answer = await task.ask("Pay?")
    await task.progress(f"the answer is {answer}")
    return "paid" if answer else "kept"


async def field(_: str, task: mq9.RunningTask) -> str:
    return "paid" if (reply := await task.ask("Pay?"))["approved"] else reply.get("note", "kept")


async def looks_for_no(_: str, task: mq9.RunningTask) -> str:
    return "kept" if await task.ask("Pay?") == "no" else "paid"


async def looks_for_yes(_: str, task: mq9.RunningTask) -> str:
    return "paid" if (await task.ask("Pay?")).lower() in ("yes", "sure") else "kept"


async def outcome_of(function: Any, *answers: Any) -> tuple[Any, int]:
    outcome = await simulate(function, "go", answers={"Pay?": InOrder(*answers)})
    return outcome.result, len(outcome.questions)


APPROVALS = [
    condition,
    variable_without_async,
    logged,
    unless_small,
    with_a_helper,
    field,
    looks_for_no,
]


@pytest.mark.parametrize("function", [*APPROVALS, reported, looks_for_yes])
async def test_each_spelling_decides(function: Any) -> None:
    for answer in YES + NO:
        assert await outcome_of(function, answer) == ("paid" if answer in YES else "kept", 1), (
            answer
        )


@pytest.mark.parametrize("function", APPROVALS)
async def test_unusable_answer_reopens_the_question(function: Any) -> None:
    assert await outcome_of(function, *UNUSABLE, "no") == ("kept", len(UNUSABLE) + 1)


async def test_comparison_gets_other_text_unchanged() -> None:
    assert [await outcome_of(looks_for_yes, each) for each in ("Sure", "maybe")] == [
        ("paid", 1),
        ("kept", 1),
    ]


async def test_no_as_a_choice_or_a_default_does_not_approve() -> None:
    async def choose(_: str, task: mq9.RunningTask) -> str:
        return (
            "paid"
            if await task.ask("Pay?", choices=["Yes", "No"], timeout_s=60, default="No")
            else "kept"
        )

    assert [await outcome_of(choose, each) for each in ("Yes", "No")] == [("paid", 1), ("kept", 1)]
    assert await outcome_of(choose, After(3600, "Yes")) == ("kept", 1)


async def test_optional_text_reaches_the_log(caplog: pytest.LogCaptureFixture) -> None:
    async def take_note(_: str, task: mq9.RunningTask) -> None:
        if note := await task.ask("Pay?"):
            logging.getLogger("shop").warning(note)

    for answer in ("next week", "no"):
        assert await outcome_of(take_note, answer) == (None, 1)
    assert set(caplog.messages) == {"next week"}


async def with_fallback(_: str, task: mq9.RunningTask) -> Any:
    return await task.ask("Pay?") or "nothing"


async def after_a_test(_: str, task: mq9.RunningTask) -> Any:
    answer = await task.ask("Pay?", type=Any)
    return (lambda: answer)() if answer else "nothing"  # noqa: PLC3002  # a closure reads it


async def through_another_scope(_: str, task: mq9.RunningTask) -> Any:
    answer = None

    async def ask() -> bool:
        nonlocal answer
        answer = await task.ask("Pay?")
        return bool(answer)

    await ask()
    return answer


@pytest.mark.parametrize("function", [with_fallback, after_a_test, through_another_scope])
async def test_free_text_stays_as_it_is(function: Any) -> None:
    for answer in ("no", " Yes\n", "false", "maybe", {"approved": "no"}):
        assert await outcome_of(function, answer) == (answer, 1)


async def test_reused_variable_says_nothing_about_the_answer() -> None:
    async def reuse(_: str, task: mq9.RunningTask) -> Any:
        reply = await task.ask("Pay?")
        reply = {"id": 7}
        return reply["id"]

    assert await outcome_of(reuse, "go on") == (7, 1)


# --- Uses that the source does not show -----------------------------------------------------------


@dataclass
class Decision:
    answer: Any


async def confirm(task: mq9.RunningTask, **options: Any) -> Any:
    return await task.ask("Pay?", **options)


async def in_a_helper(_: str, task: mq9.RunningTask) -> bool:
    return bool(await confirm(task))


def in_a_thread(_: str, task: mq9.SyncRunningTask) -> bool:
    with ThreadPoolExecutor(1) as pool:
        return bool(pool.submit(task.ask, "Pay?").result())


async def with_a_timeout(_: str, task: mq9.RunningTask) -> bool:
    return bool(await asyncio.wait_for(task.ask("Pay?", name="pay"), 3600))


async def with_an_audit(_: str, task: mq9.RunningTask) -> bool:
    answer = await task.ask("Pay?")
    await task.step("audit", str, answer)
    return bool(answer)


async def through_steps(_: str, task: mq9.RunningTask) -> bool:
    answer = await task.step("audit", lambda each: {"log": [each]}, await confirm(task))
    decision = await task.step("decide", Decision, answer["log"][0], type=Decision)
    await task.sleep("night", 3600)
    return bool(decision.answer)


async def through_a_snapshot(_: str, task: mq9.RunningTask) -> bool:
    state = task.snapshot or {"answers": [await confirm(task)]}
    await task.save(state)
    await task.sleep("night", 3600)
    return bool(state["answers"][0])


class Role(enum.Enum):
    CFO = "cfo"


async def under_an_enum_key(_: str, task: mq9.RunningTask) -> bool:
    votes = task.snapshot or {Role.CFO: await confirm(task)}
    await task.save(votes)
    await task.sleep("night", 3600)
    return all(votes.values())


def without_source() -> Any:
    names: dict[str, Any] = {}
    source = "async def pay(_, task): return True if await task.ask('Pay?') else False"
    exec(compile(source, "missing.py", "exec"), names)  # noqa: S102  # as with only .pyc files
    return names["pay"]


@pytest.mark.parametrize(
    "function",
    [
        in_a_helper,
        in_a_thread,
        with_a_timeout,
        with_an_audit,
        through_steps,
        through_a_snapshot,
        under_an_enum_key,
        without_source(),
    ],
)
@pytest.mark.slow
async def test_no_refactoring_turns_a_no_into_a_yes(function: Any) -> None:
    for answer in ("yes", "no", "\ufeffNO\r\n", {"approved": False}, '{"approved": "no"}'):
        assert await outcome_of(function, answer) == (answer == "yes", 1), answer


async def test_refusal_in_a_helper_keeps_its_text() -> None:
    async def function(_: str, task: mq9.RunningTask) -> Any:
        text, fields = await confirm(task), await confirm(task)
        choice = await confirm(task, choices=["yes", "no"])
        return [Decision(text), text.upper(), fields, bool(fields["approved"]), bool(choice)]

    assert await outcome_of(function, "no", {"approved": "no"}, "no") == (
        [{"answer": "no"}, "NO", {"approved": "no"}, False, False],
        3,
    )


async def test_test_before_a_comparison_sees_the_refusal() -> None:
    async def function(_: str, task: mq9.RunningTask) -> str:
        answer = await task.ask("Pay?")
        return "kept" if answer and answer == "no" else "paid"

    assert await outcome_of(function, "no") == ("kept", 1)


# --- Stored answers -------------------------------------------------------------------------------


async def strictly(task: mq9.RunningTask, name: str | None) -> Any:
    return bool(await task.ask("Pay?", name=name))


async def leniently(task: mq9.RunningTask, name: str | None) -> Any:
    return bool(await confirm(task, name=name))


async def with_type(task: mq9.RunningTask, name: str | None) -> Any:
    return await task.ask("Pay?", name=name, type=bool)


@pytest.mark.parametrize("name", [None, "pay"], ids=["snapshot", "rows"])
@pytest.mark.parametrize(
    ("old", "new", "answers", "is_paid"),
    [
        (leniently, strictly, ["LGTM"], True),
        (strictly, leniently, ["maybe", "no"], False),
        (leniently, with_type, ["no"], False),
    ],
)
async def test_release_does_not_judge_an_answer_again(
    name: str | None, old: Any, new: Any, answers: list[str], is_paid: bool
) -> None:
    releases = [old]

    async def function(_: str, task: mq9.RunningTask) -> Any:
        decision = await releases[-1](task, name)
        releases.append(new)
        await task.ask("Ship?", type=bool)
        return decision

    outcome = await simulate(function, "go", answers={"Pay?": InOrder(*answers), "Ship?": True})
    assert (outcome.result, len(outcome.questions)) == (is_paid, len(answers) + 1)
