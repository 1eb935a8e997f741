"""A long fraction is a plain float, unless a type or the program asks for its digits."""

import asyncio
from dataclasses import dataclass
from decimal import Decimal
from typing import Any

import msgspec
import pydantic
import pytest

import mq9
from mq9.common.files.exact_json import decode
from mq9.testing import simulate
from tests.cli.conftest import Cli
from tests.support.server import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(60, func_only=True)]

THIRD = "0.33333333333333333333"  # as Postgres prints an average
SUM = "1234567890123456.7890"


@dataclass
class Share:
    exact: Decimal
    either: Decimal | int
    extra: Any


class ShareModel(pydantic.BaseModel):
    exact: Decimal
    either: Decimal | int
    extra: Any


async def received_as(kind: Any, json: str) -> list[Any]:
    """What a function gets as its input, and as a result, a signal and an answer."""
    value, received = decode(json), []
    input_type: Any = kind or Any
    typed: dict[str, Any] = {"type": kind} if kind else {}

    async def collect(given: input_type, task: mq9.RunningTask) -> None:
        called = await task.call("desk", "go", **typed)
        signaled = await task.wait_for("share", **typed)
        received.extend([given, called, signaled, await task.ask("Share?", **typed)])

    await simulate(
        collect,
        value,
        subtasks={"desk": value},
        signals={"share": value},
        answers={"Share?": value},
    )
    return received


@pytest.mark.parametrize("kind", [None, Any, dict, dict[str, list[Any]]])
async def test_untyped_fraction_is_a_plain_float(kind: Any) -> None:
    received = await received_as(kind, f'{{"x": [{THIRD}, -999999999999999.0001, {SUM}]}}')

    assert msgspec.to_builtins(received) == [{"x": [1 / 3, -999999999999999.0, float(SUM)]}] * 4


@pytest.mark.parametrize("option", ["MQ9_EXACT_NUMBERS", "MQ9_EXACT_FRACTIONS"])
@pytest.mark.parametrize(("value", "number"), [("1", THIRD), ("True", "-1000000000000000.01")])
async def test_digits_stay_on_request(
    option: str, value: str, number: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(option, value)

    assert list(map(str, await received_as(None, number))) == [number] * 4


@pytest.mark.parametrize("kind", [Share, ShareModel])
async def test_only_the_decimals_of_a_record_keep_their_digits(kind: Any) -> None:
    received = await received_as(kind, f'{{"exact": {THIRD}, "either": {THIRD}, "extra": {THIRD}}}')

    fields = [(each.exact, each.either, type(each.extra)) for each in received]
    assert fields == [(Decimal(THIRD), Decimal(THIRD), float)] * 4


@pytest.mark.slow
async def test_each_reader_of_a_task(shared_server: ServerProcess) -> None:
    third = decode(THIRD)

    async def report(_: Any, task: mq9.RunningTask) -> Any:
        assert await task.step("typed", lambda: third, type=Decimal) == Decimal(THIRD)
        assert type(await task.step("untyped", lambda: third)) is float
        await task.progress(third)
        task.emit([third])
        await task.ask([third], choices=[third])
        return third

    async with mq9.connect(shared_server.url) as client:
        box = await client.mailbox_create("small.fractions")
        async with client.work(box, report):
            task = await client.submit(box, third)
            seen: list[Any] = []
            async for part in task.stream(questions=True):
                seen.append(part)
                if part.kind == "question":
                    await task.answer(part.value.choices[0])
        seen += [event async for event in task.events()]
        seen += [await task.input(), await task.status(), await task.steps(), await task.result()]
        seen.insert(0, await client.command("TASK.GET", box, task.id.split("/")[-1], fields={}))

        assert msgspec.to_builtins(seen)[-1] == 1 / 3  # msgspec refuses a subclass anywhere
        assert await task.result(type=Decimal) == Decimal(THIRD)

    shown = await asyncio.to_thread(Cli(shared_server.url).ok, "task", "show", task.id, "--json")
    assert THIRD in shown.out
