"""A value from another language arrives as it was sent, or an error names its field."""

import base64
import copy
import math
import statistics
from dataclasses import dataclass, field
from datetime import datetime, time
from decimal import Decimal
from typing import Any

import pydantic
import pytest

import mq9
from mq9.client.data.wire import message_from
from mq9.common.files import exact_json
from mq9.testing import simulate

pytestmark = [pytest.mark.anyio, pytest.mark.timeout(60, func_only=True)]

AMOUNT = "98765432109876543.21"
ZONED = "2027-01-04T09:30:00+01:00[Europe/Berlin]"


@dataclass
class Line:
    size: float = 0
    total: Decimal | None = None
    tags: list[str] = field(default_factory=list)
    prices: dict[str, float] = field(default_factory=dict)
    gifts: list[str] | None = None
    due: datetime | None = None
    note: str = ""


class LineModel(pydantic.BaseModel):
    size: float = 0
    total: Decimal | None = None
    tags: list[str] = []
    prices: dict[str, float] = {}
    gifts: list[str] | None = None
    due: pydantic.AwareDatetime | None = None
    note: str = ""


@dataclass
class Parcel:
    content: Any
    size: float


@pytest.mark.parametrize("kind", [list[Line], list[LineModel]])
async def test_null_is_no_list_by_default(kind: Any) -> None:
    async def replace(_: kind) -> None: ...

    outcome = await simulate(replace, [{"size": 1, "tags": None}])

    assert outcome.state == "failed"
    assert "tags" in outcome.reason


@pytest.mark.parametrize("kind", [list[Line], list[LineModel]])
async def test_habits_of_other_languages_fit_on_each_way(
    kind: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ9_NULL_AS_EMPTY", "1")
    json = (
        f'[{{"size": 100000000000000000000, "total": {AMOUNT}, "tags": null, "prices": null,'
        f' "gifts": null, "due": "{ZONED}", "note": "{ZONED}"}}]'
    )
    value, received = exact_json.decode(json), []

    async def collect(lines: kind, task: mq9.RunningTask) -> None:
        called = await task.call("desk", "go", type=kind)
        signaled = await task.wait_for("lines", type=kind)
        received.extend([lines, called, signaled, await task.ask("Lines?", type=kind)])

    await simulate(
        collect,
        json.encode(),
        subtasks={"desk": value},
        signals={"lines": value},
        answers={"Lines?": value},
    )

    due = datetime.fromisoformat("2027-01-04T09:30:00+01:00")
    expected = Line(size=1e20, total=Decimal(AMOUNT), due=due, note=ZONED)
    assert [vars(line) for [line] in received] == [vars(expected)] * 4


@pytest.mark.parametrize(
    ("kind", "text", "expected"),
    [
        (datetime, "2027-01-04T09:30", "2027-01-04T09:30:00"),
        (datetime, "2027-01-04T09:30Z", "2027-01-04T09:30:00+00:00"),
        (datetime, "2027-01-04T09:30+01:00[Europe/Berlin]", "2027-01-04T09:30:00+01:00"),
        (time, "09:30", "09:30:00"),
    ],
)
async def test_time_without_seconds_is_a_full_minute(kind: Any, text: str, expected: str) -> None:
    async def first(times: list[kind]) -> str:
        return times[0].isoformat()

    assert (await simulate(first, [text])).result == expected
    assert (await simulate(first, [text.replace("09:30", "09:3")])).state == "failed"


@pytest.mark.parametrize("number", ["375427292089747008", "375427292089747008.000000"])
@pytest.mark.parametrize("kind", [Line, LineModel])
async def test_float_that_is_printed_in_full_fits(kind: Any, number: str) -> None:
    async def size_of(line: kind) -> Any:
        return line.size

    outcome = await simulate(size_of, f'{{"size": {number}}}'.encode())

    assert outcome.result == 3.75427292089747e17


@pytest.mark.parametrize("kind", [list[Line], list[LineModel]])
@pytest.mark.parametrize("number", ["1323460789004140545", "9007199254740993", AMOUNT, "1e-400"])
async def test_float_refuses_to_round_only_on_request(
    kind: Any, number: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def price(lines: kind) -> Any:
        return lines[0].prices["tea"]

    payload = f'[{{"prices": {{"tea": {number}}}}}]'.encode()
    assert (await simulate(price, payload)).result == float(number)

    monkeypatch.setenv("MQ9_EXACT_NUMBERS", "1")
    outcome = await simulate(price, payload)

    assert outcome.state == "failed"
    assert "$[0].prices.tea" in outcome.reason


@pytest.mark.parametrize("text", ["19.90", "1.0E-5", "-0.0", "0.00", "0.10000000000000001"])
def test_ordinary_fraction_stays_a_float(text: str) -> None:
    number = exact_json.decode(text)
    assert (type(number), number) == (float, float(text))


@pytest.mark.parametrize("kind", [float, float | str])
async def test_declared_float_takes_a_long_fraction_on_each_way(kind: Any) -> None:
    third = exact_json.decode("0." + "3" * 28)  # a quotient of C#'s decimals

    async def collect(_: str, task: mq9.RunningTask) -> list[float]:
        return [
            await task.call("desk", "go", type=kind),
            await task.wait_for("share", type=kind),
            await task.ask("Share?", type=kind),
        ]

    outcome = await simulate(
        collect, "go", subtasks={"desk": third}, signals={"share": third}, answers={"Share?": third}
    )

    assert outcome.result == [1 / 3] * 3


async def test_replayed_error_keeps_a_long_fraction() -> None:
    async def decline() -> None:
        raise ValueError(exact_json.decode(AMOUNT))

    async def pay(_: str, task: mq9.RunningTask) -> Any:
        try:
            await task.step("pay", decline, attempts=1)
        except mq9.TaskFailed as failure:
            await task.sleep("replay", 3600)
            return repr(failure.__cause__)

    assert (await simulate(pay, "go")).result == f"ValueError({AMOUNT})"


async def test_model_reads_the_infinity_of_the_standard_library() -> None:
    class Reading(pydantic.BaseModel):
        value: float

    def is_infinite(reading: Reading) -> bool:
        return math.isinf(reading.value)

    assert (await simulate(is_infinite, b'{"value": Infinity}')).result is True


def test_too_big_a_number_is_infinite_as_json() -> None:
    message = message_from({"msg_id": 1, "payload": base64.b64encode(b"[9.0e+999]").decode()})

    assert message.json() == [math.inf]


def test_long_fraction_works_as_a_float() -> None:
    number = copy.deepcopy(exact_json.decode(AMOUNT))
    assert number * 0.5 == float(AMOUNT) / 2
    assert (f"{number}", str(statistics.mean([number]))) == (AMOUNT, str(float(AMOUNT)))


@pytest.mark.slow
async def test_long_fraction_passes_through_all_calls(
    client: mq9.Client, box: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ9_EXACT_NUMBERS", "1")

    def wrap(amount: Any) -> Parcel:
        return Parcel(amount, 0.5)

    async def pass_on(value: Any, task: mq9.RunningTask) -> Any:
        if isinstance(value, list):
            return value[0]
        amount = value["amount"]
        return [
            await task.step("keep", lambda: amount),
            (await task.step("wrap", wrap, amount)).content,
            await task.call(box, [amount]),
            await task.wait_for("paid"),
            await task.ask({"amount": amount}, choices=[amount]),
        ]

    async with client.work(box, pass_on):
        task = await client.submit(box, f'{{"amount": {AMOUNT}}}'.encode())
        await task.signal("paid", exact_json.decode(AMOUNT))
        async for event in task.events():
            if event.state == "input-required":
                await task.answer(event.value["amount"])

        assert await task.result(type=list[Decimal]) == [Decimal(AMOUNT)] * 5
        with pytest.raises(mq9.RequestError, match=r"result.*\$\[0\]"):
            await task.result(type=list[float])


@pytest.mark.slow
async def test_first_signal_keeps_a_long_fraction(
    client: mq9.Client, box: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MQ9_EXACT_NUMBERS", "1")

    async def receive(_: str, task: mq9.RunningTask) -> str:
        return str(await task.wait_for("paid"))

    value = [exact_json.decode(AMOUNT), "é😀"]
    async with client.work(box, receive):
        task = await client.signal_or_submit(box, "go", signal="paid", value=value, msg_id="order")

        assert await task.result() == f"[{AMOUNT}, 'é😀']"


async def test_result_of_the_wrong_type_selects_no_fallback() -> None:
    async def order(_: str, task: mq9.RunningTask) -> Any:
        try:
            return await task.call("desk", "go", type=Line)
        except mq9.TaskFailed:
            return "ordered again"

    outcome = await simulate(order, "go", subtasks={"desk": {"note": 5}})

    assert outcome.state == "failed"
    assert "$.note" in outcome.reason


@pytest.mark.slow
async def test_long_fraction_has_the_digests_of_its_float(client: mq9.Client, box: str) -> None:
    """The first run has the rounded number, as a worker of release 0.9 has."""
    numbers, effects = [float(AMOUNT)], []

    async def pay(value: Any, task: mq9.RunningTask) -> None:
        if value != "go":
            effects.append("subtask")
            return
        await task.step("pay", lambda _: effects.append("step"), numbers[-1])
        await task.call(box, [numbers[-1]])
        await task.ask([numbers[-1]])

    async with client.work(box, pay, strict=True):
        task = await client.submit(box, "go")
        async for event in task.events():
            if event.state == "input-required":
                numbers.append(exact_json.decode(AMOUNT))
                await task.answer("yes")

    assert ((await task.status()).state, len(numbers)) == ("completed", 2)
    assert effects == ["step", "subtask"]


async def test_sent_long_fraction_has_the_digest_of_its_float() -> None:
    """The replay has another order, so only its digest can identify the message."""
    payloads: list[Any] = [[float(AMOUNT)], "paid"]

    async def notify(_: str, task: mq9.RunningTask) -> None:
        for payload in payloads:
            task.send("ledger", payload)
        payloads[:] = ["paid", [exact_json.decode(AMOUNT)]]
        await task.sleep("replay", 3600)

    assert len((await simulate(notify, "go")).sent) == 2
