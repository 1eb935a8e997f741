"""Values and their bytes: what a program sends arrives unchanged, or is an error."""

import asyncio
import dataclasses
import datetime as dt
import enum
import math
from collections import OrderedDict
from typing import Annotated, Any, Literal, NewType, Optional

import msgspec
import numpy as np
import pydantic
import pytest

import mq9
from mq9.client.data.values import decode_payload, encode_json, encode_payload
from mq9.client.tasks.inputs import converter


class Language(enum.StrEnum):
    FRENCH = "french"


@dataclasses.dataclass
class Photo:
    name: str
    data: bytes = b""
    tags: set[str] = dataclasses.field(default_factory=set)
    score: float = 0.5


class Order(pydantic.BaseModel):
    id: int = pydantic.Field(alias="orderId")
    day: dt.date = dt.date(2026, 1, 31)


City = NewType("City", str)


def sent(value: Any) -> mq9.Message:
    """The message for a value."""
    payload, kind = encode_payload(value)
    return mq9.Message(
        1, payload, mq9.Priority.NORMAL, 0, headers={"mq9-type": kind} if kind else {}
    )


@pytest.mark.parametrize(
    "value",
    [
        None,
        False,
        True,
        0,
        -1,
        2**70,
        0.5,
        1e300,
        "",
        "x",
        "5",
        "null",
        "[1]",
        '{"a":1} \n',
        "[",
        "{}",
        [],
        {},
        [None],
        {"a": [1, "b"]},
        b"\xff\x00",
    ],
)
def test_value_arrives_unchanged(value: Any) -> None:
    arrived = sent(value).value
    assert (type(arrived), arrived) == (type(value), value)


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ((1, ("a",)), [1, ["a"]]),
        ({1: "a", 2.5: "b"}, {"1": "a", "2.5": "b"}),
        (OrderedDict(a=1), {"a": 1}),
        (dt.date(2026, 1, 31), "2026-01-31"),
        (Language.FRENCH, "french"),
        ([Language.FRENCH], ["french"]),
        (Photo("a", b"\xff", {"x"}), {"name": "a", "data": "/w==", "tags": ["x"], "score": 0.5}),
        (Order(orderId=1), {"orderId": 1, "day": "2026-01-31"}),
        (np.float32(0.5), 0.5),
        ({"vector": np.array([1, 2])}, {"vector": [1, 2]}),
        (bytearray(b"text"), "text"),
    ],
)
def test_value_with_a_form_in_json(value: Any, expected: Any) -> None:
    assert sent(value).value == expected


def test_value_without_a_form_in_json_names_its_place() -> None:
    cyclic: list[Any] = []
    cyclic.append(cyclic)
    cases: list[tuple[Any, str]] = [
        (math.nan, "nan (result)"),
        ({"scores": [1.0, math.inf]}, "inf (result['scores'][1])"),
        ([1.5, math.nan], "nan (result[1])"),
        (np.float64("nan"), "nan (result)"),
        (Photo("a", score=math.nan), "nan (result['score'])"),
        ([object()], "a object (result[0])"),
        ((item for item in "ab"), "a generator (result)"),
        (Photo, "the class Photo (result)"),
        ({(1, 2): 3}, "key (1, 2) of result is not text"),
        ({1: "a", "1": "b"}, "two keys that are the same"),
        (cyclic, "contains itself"),
        ("\ud83d", "half of a character"),
    ]
    for value, text in cases:
        with pytest.raises(mq9.RequestError) as caught:
            encode_json(value, "result")
        assert text in caught.value.text


@pytest.mark.parametrize(
    ("value", "encoded"),
    [
        (b"\xff\x00", b'"/wA="'),
        (bytearray(b"text"), b'"dGV4dA=="'),
        (memoryview(b"text"), b'"dGV4dA=="'),
        ({3, 1}, b"[1,3]"),
        (frozenset("ab"), b'["a","b"]'),
        ({"a": [{(1, b"x")}]}, b'{"a":[[[1,"eA=="]]]}'),
        ({b"key": 1}, b'{"a2V5":1}'),
    ],
)
def test_sets_and_bytes_are_encoded_with_a_warning(value: Any, encoded: bytes) -> None:
    with pytest.warns(DeprecationWarning, match="JSON with (a set|bytes)") as caught:
        assert encode_json(value, "result") == encoded
    assert {each.filename for each in caught} == {__file__}


def test_nan_in_a_set_is_an_error() -> None:
    with (
        pytest.warns(DeprecationWarning, match="a set"),
        pytest.raises(mq9.RequestError, match=r"nan \(result\[0\]\)"),
    ):
        encode_json({math.nan}, "result")


def test_payload_that_does_not_fit_its_type() -> None:
    assert decode_payload(b"no JSON", {"mq9-type": "json"}) == "no JSON"
    assert decode_payload(b"\xff", {"MQ9-Type": "text"}) == b"\xff"
    assert decode_payload(b"5", {"Mq9-Type": "json"}) == 5
    assert decode_payload(b"[" * 100_000, {}) == "[" * 100_000


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (str, "[1]", "[1]"),
        (str, b"[1]", "[1]"),
        (str, dt.date(2026, 1, 31), "2026-01-31"),
        (str | None, "french", "french"),
        (str | None, None, None),
        (str | None, b"[1]", "[1]"),
        (Optional[str], "null", "null"),  # noqa: UP045  # programs write it
        (Annotated[str, "a note"], "french", "french"),
        (Annotated[str, msgspec.Meta(max_length=9)], "french", "french"),
        (Literal["french"], "french", "french"),
        (Language, "french", Language.FRENCH),
        (City, "Paris", "Paris"),
        (str | dict, "french", "french"),
        (str | dict, {"a": 1}, {"a": 1}),
        (str | int, "5", "5"),
        (int, b"5", 5),
        (int, 5, 5),
        (bool, False, False),
        (dt.date, "2026-01-31", dt.date(2026, 1, 31)),
        (dt.date, dt.date(2026, 1, 31), dt.date(2026, 1, 31)),
        (bytes, "text", b"text"),
        (bytes | None, "text", b"text"),
        (bytes | str, "text", "text"),
        (bytes | dict, {"a": 1}, {"a": 1}),
        (dict | Photo, {"a": 1}, {"a": 1}),
        (Language | dt.date, "french", Language.FRENCH),
        (Photo, Photo("a", b"\xff", {"x"}), Photo("a", b"\xff", {"x"})),
        (Photo, '{"name": "a"}', Photo("a")),
        (Photo | None, None, None),
        (list[Photo], [{"name": "a"}], [Photo("a")]),
        (Order, {"orderId": 1}, Order(orderId=1)),
        (Optional[Order], Order(orderId=1), Order(orderId=1)),  # noqa: UP045
        (Order | str, "french", "french"),
        (list[Order], [Order(orderId=1)], [Order(orderId=1)]),
        (Annotated[str, pydantic.StringConstraints(to_upper=True)], "french", "FRENCH"),
        (pydantic.PositiveInt, 5, 5),
        (Any, False, False),
        (object, "5", "5"),
    ],
)
def test_input_has_the_type_of_the_parameter(kind: Any, value: Any, expected: Any) -> None:
    converted = converter(kind)(sent(value))
    assert (type(converted), converted) == (type(expected), expected)


@pytest.mark.parametrize(
    ("kind", "value", "reason"),
    [
        (Literal["french"], "german", "Invalid enum value 'german'"),
        (Photo, "text", "Expected `object`, got `str`"),
        (Photo, '{"name": 5}', "Expected `str`, got `int`"),
        (int, "x", "Expected `int`, got `str`"),
        (int, b"\xff", "neither text nor JSON"),
        (str, b"\xff", "not text"),
        (Order, "text", "valid dictionary"),
        (Annotated[str, msgspec.Meta(max_length=3)], "french", "length <= 3"),
    ],
)
def test_input_of_another_type_fails_with_its_reason(kind: Any, value: Any, reason: str) -> None:
    with pytest.raises(mq9.TaskFailed) as caught:
        converter(kind)(sent(value))
    assert reason in caught.value.reason


def test_rejection_as_input_is_no_approval() -> None:
    approve, veto = (
        dataclasses.make_dataclass(name, [("by", str)]) for name in ("Approve", "Veto")
    )
    reject = dataclasses.make_dataclass("Reject", [("by", str), ("reason", str)])
    for value in (approve("ann"), reject("ann", "too late")):
        assert converter(approve | reject)(sent(value)) == value
    with pytest.raises(mq9.TaskFailed, match="fits Approve and Veto"):
        converter(approve | veto)(sent(approve("ann")))


def test_reasons_of_other_types_become_text() -> None:
    assert mq9.TaskFailed(ValueError("no such city")).reason == "no such city"
    with pytest.raises(ValueError, match="delay_s"):
        mq9.RetryLater(-1)


@pytest.mark.anyio
async def test_sets_and_bytes_work_in_all_values_of_a_task(
    client: mq9.Client, box: mq9.Mailbox
) -> None:
    value, arrived = {"tags": {"a"}, "data": b"\xff"}, {"tags": ["a"], "data": "/w=="}

    async def run(given: dict[str, Any], task: mq9.RunningTask) -> Any:
        await task.progress(value)
        if task.snapshot is None:
            await task.save(value)
        return [given, await task.ask(value), task.snapshot, b"hi"]

    with pytest.warns(DeprecationWarning, match="JSON with"):  # noqa: PT031  # each step warns
        async with asyncio.timeout(60), client.work(box, run):
            task = await client.submit(box, value)
            async for event in task.events():
                if event.state == "input-required":
                    assert event.value == arrived
                    assert await task.answer(value)
            assert await task.result() == [arrived, arrived, arrived, "aGk="]
