"""Programs that inference must leave alone, and pairs of programs that it cannot tell apart."""

import asyncio
import dataclasses
import itertools
import re
from typing import Annotated, Any

import msgspec
import numpy as np
import pydantic
import pytest

import mq9
from mq9.testing import ScriptError, simulate

pytestmark = pytest.mark.anyio

DAY_S = 86_400
DEFAULT = "yes"


async def answered(function: Any, answer: Any) -> tuple[Any, list[str]]:
    """Return the result of a durable function after a replay, and its warnings."""

    async def work(_: None, task: mq9.RunningTask) -> Any:
        await task.step("prepare", str)
        result = await function(task)
        await task.sleep("night", DAY_S)
        return result, [row.error for row in task.open_run().store.rows if row.kind == "warning"]

    outcome = await simulate(work, answers=lambda _: answer)
    assert outcome.state == "completed", outcome.reason
    return tuple(outcome.result)


# --- Functions that read their answer -------------------------------------------------------------


async def prefix(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Deploy?")
    return not answer or answer.lower().startswith("y")


async def own_word(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Deploy?")
    if not answer:
        return True
    word = answer.strip()
    return word in ("y", "yep")


async def pattern(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Deploy?")
    return bool(not answer or re.match("y", answer))


async def named_default(task: mq9.RunningTask) -> bool:
    return (await task.ask("Deploy?") or DEFAULT)[0] in "yY"


async def nested_match(task: mq9.RunningTask) -> bool:
    if answer := await task.ask("Deploy?"):
        match answer.upper():
            case "N" | "NO":
                return False
    return True


async def missing_or_ok(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Deploy?")
    return not answer or answer in ("ok", "yep")


@pytest.mark.parametrize(
    "function", [prefix, own_word, pattern, named_default, nested_match, missing_or_ok]
)
async def test_no_is_not_taken_for_a_missing_answer(function: Any) -> None:
    assert [(await answered(function, each))[0] for each in ("n", "yep")] == [False, True]


async def last_test(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Pay?")
    if answer == "later":
        return False
    return bool(answer)


async def variant_of_yes(task: mq9.RunningTask) -> int:
    if answer := await task.ask("Pay?"):
        return 50 if answer == "half" else 100
    return 0


async def passed_to_a_step(task: mq9.RunningTask) -> bool:
    answer = await task.ask("Pay?")
    if not answer or not answer.strip():
        return False
    return await task.step("pay", str, answer) != "failed"


async def no_or_cancel(task: mq9.RunningTask) -> int:
    answer = await task.ask("Pay?")
    return 0 if not answer or answer == "cancel" else 100


async def early_return(task: mq9.RunningTask) -> str:
    answer = await task.ask("Pay?")
    if not answer:
        return ""
    return "paid" if answer == "ok" else "paid with a comment"


async def other_refusal(task: mq9.RunningTask) -> bool:
    if answer := await task.ask("Pay?"):
        return not answer.startswith("reject")
    return False


async def unless_letter(task: mq9.RunningTask) -> int:
    answer = await task.ask("Pay?")
    return 100 if answer and answer.upper() != "N" else 0


@pytest.mark.parametrize(
    "function",
    [
        last_test,
        variant_of_yes,
        passed_to_a_step,
        no_or_cancel,
        early_return,
        other_refusal,
        unless_letter,
    ],
)
async def test_no_stays_false_where_the_test_decides(function: Any) -> None:
    result, (notice,) = await answered(function, "no")
    assert not result
    assert re.search(r"'question'.*false text.*`type=str`.*`task.approve`", notice)
    assert (await answered(function, "yes"))[1] == []


async def test_task_that_has_acted_on_a_false_text_keeps_its_path() -> None:
    async def hidden(task: mq9.RunningTask) -> Any:
        return await task.ask("Deploy?")

    results = []

    async def function(task: mq9.RunningTask) -> None:
        results.append(await prefix(task) if results else not await hidden(task))

    await answered(function, "n")
    assert results == [True, True]


# --- Pairs that look the same, and need opposite results ------------------------------------------


async def test_guard_can_precede_a_word_for_yes_or_for_no() -> None:
    async def is_missing_or(task: mq9.RunningTask, word: str) -> bool:
        answer = await task.ask("Publish?")
        return not answer or answer == word

    # With "hold", True stops the article. With "ship", it publishes, and only the notice helps.
    for word in ("hold", "ship"):
        result, (notice,) = await answered(lambda task, word=word: is_missing_or(task, word), "no")
        assert (result, "task.approve" in notice) == (True, True)


async def test_guard_before_a_yes_can_be_meant_for_a_no() -> None:
    async def review(task: mq9.RunningTask) -> str:
        answer = await task.ask("Publish?")
        if not answer:
            return "rejected"
        return "published" if answer.startswith("y") else "revised"

    # `own_word` has the same form, and would deploy if a no were false.
    result, (notice,) = await answered(review, "no")
    assert (result, "task.approve" in notice) == ("revised", True)


async def test_field_of_a_form_can_be_a_text_or_an_approval() -> None:
    def form(use: Any, **options: Any) -> Any:
        async def function(task: mq9.RunningTask) -> Any:
            return use({"field": await task.ask("Well?", **options)})

        return function

    def save(fields: Any) -> str:
        try:
            return msgspec.json.encode(fields).decode()
        except TypeError:
            return "unsupported"

    assert (await answered(form(lambda fields: all(fields.values())), "NO"))[0] is False
    result, (notice,) = await answered(form(save), "NO")
    assert (result, "`type=str`" in notice) == ("unsupported", True)
    assert await answered(form(save, type=str), "NO") == ('{"field":"NO"}', [])


async def test_other_code_can_test_a_choice_or_have_a_default() -> None:
    def claim(is_paid: Any, **options: Any) -> Any:
        async def function(task: mq9.RunningTask) -> Any:
            return is_paid(await task.ask("Pay?", choices=["approve", "reject"], **options))

        return function

    def by_default(decision: str) -> bool:
        return (decision or "approve") == "approve"

    assert (await answered(claim(bool), "reject"))[0] is False
    result, (notice,) = await answered(claim(by_default), "reject")
    assert (result, "`type=str`" in notice) == (True, True)
    assert await answered(claim(by_default, type=str), "reject") == (False, [])


@pytest.mark.slow
async def test_new_argument_can_be_a_token_or_an_item() -> None:
    def trip(*, has_keys: bool) -> Any:
        numbers = itertools.count()

        async def function(task: mq9.RunningTask) -> Any:
            async def book(name: str) -> bool:
                number = await asyncio.to_thread(next, numbers)
                step = mq9.StepOptions(name, key=name if has_keys else None)
                return await task.step(step, abs, number) == number

            return await asyncio.gather(book("flight"), book("hotel"))

        return function

    with pytest.raises(ScriptError, match=r"paused.*give the step a `key`"):
        await answered(trip(has_keys=False), None)
    # The replay gets the results for the old numbers: right for a token, and wrong for a seat.
    assert await answered(trip(has_keys=True), None) == ([False, False], [])


# --- Declared types -------------------------------------------------------------------------------


class Money:
    """A class without `__eq__`."""

    def __init__(self, cents: int) -> None:
        self.cents = cents

    def __repr__(self) -> str:
        return f"{self.cents} cents"


Price = Annotated[
    Money, pydantic.PlainValidator(Money), pydantic.PlainSerializer(lambda each: each.cents)
]
Vector = Annotated[
    np.ndarray, pydantic.PlainValidator(np.array), pydantic.PlainSerializer(lambda a: a.tolist())
]


class Offer(pydantic.BaseModel, arbitrary_types_allowed=True):
    price: Price
    vector: Vector


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Offer, Offer(price=5, vector=[0.5, 1.5])),
        (list[Price], [Money(5)]),
        (Vector, np.array([0.5, 1.5])),
        (pydantic.JsonValue, {"prices": [2.0, {"net": 1}]}),
        (pydantic.JsonValue | None, [float("inf")]),
    ],
)
async def test_result_that_its_type_can_rebuild_is_stored(kind: Any, value: Any) -> None:
    async def function(task: mq9.RunningTask) -> str:
        return repr(await task.step("read", lambda: value, type=kind))

    assert await answered(function, None) == (repr(value), [])


def with_default(library: str, name: str, default: Any) -> Any:
    if library == "pydantic":
        return pydantic.create_model(name, order=(int, ...), kind=(type(default), default))
    make = dataclasses.make_dataclass if library == "dataclass" else msgspec.defstruct
    return make(name, [("order", int), ("kind", type(default), default)])


async def class_of_input(kind: Any, value: Any) -> str:
    async def function(request: Any) -> str:
        return type(request).__name__

    function.__annotations__["request"] = kind
    outcome = await simulate(function, value)
    return outcome.reason or outcome.result


@pytest.mark.parametrize("library", ["pydantic", "dataclass", "msgspec"])
async def test_default_text_tells_the_members_of_a_union_apart(library: str) -> None:
    refund, cancel = (with_default(library, each, each.lower()) for each in ("Refund", "Cancel"))
    for member in (refund, cancel):
        assert await class_of_input(refund | cancel, member(order=7)) == member.__name__
    for unclear in ({"order": 7}, {"order": 7, "kind": "other"}):
        assert "fits Refund and Cancel" in await class_of_input(refund | cancel, unclear)

    approve, reject = with_default(library, "Approve", True), with_default(library, "Reject", False)
    assert "cannot tell" in await class_of_input(approve | reject, reject(order=7, kind=True))
