"""A set has a fixed order in JSON, and a key in another spelling does not pass in silence."""

import logging
from contextlib import nullcontext
from dataclasses import dataclass, field, make_dataclass
from typing import Any

import msgspec
import pytest
from pydantic import BaseModel, Field, RootModel, create_model, field_serializer

import mq9
from mq9.client.data.set_order import as_iterated
from mq9.client.data.values import encode_json
from mq9.client.tasks.inputs import received_converter
from mq9.testing import simulate

pytestmark = pytest.mark.anyio

IDS = {8, 1}  # Every process iterates over them in this order, which is not the sorted one.


@dataclass
class Mail:
    to: Any
    headers: dict[str, Any] = field(default_factory=dict)


class Renamed(msgspec.Struct, rename="camel"):
    user_ids: set[int]


class Model(BaseModel):
    ids: set[int] = Field(serialization_alias="IDs")
    ranked: set[int]

    @field_serializer("ranked")
    def descending(self, ranked: set[int]) -> list[int]:
        return sorted(ranked, reverse=True)


class Ordered(set[int]):
    def __iter__(self) -> Any:
        return iter([8, 1])


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("value", "json"),
    [
        ({"b", 10, "a", 9, None}, '[9,10,"a","b",null]'),
        (Mail(IDS, {"z": [IDS], "a": [8, 1]}), '{"to":[1,8],"headers":{"z":[[1,8]],"a":[8,1]}}'),
        (Mail({frozenset(IDS), frozenset({0})}), '{"to":[[0],[1,8]],"headers":{}}'),
        ([Renamed(IDS)], '[{"userIds":[1,8]}]'),
        (Model(ids=IDS, ranked=IDS), '{"IDs":[1,8],"ranked":[8,1]}'),
        (RootModel[set[int]](IDS), "[1,8]"),
        (Ordered(IDS), "[8,1]"),
    ],
)
def test_order_of_sets(value: Any, json: str) -> None:
    assert encode_json(value, "payload").decode() == json


@pytest.mark.parametrize("has_step", [False, True])
@pytest.mark.parametrize("is_from_0_10", [False, True])
async def test_subtask_and_question_with_a_set(*, has_step: bool, is_from_0_10: bool) -> None:
    runs = []

    async def notify(_: str, task: mq9.RunningTask) -> Any:
        runs.append(task)
        with as_iterated() if is_from_0_10 and len(runs) == 1 else nullcontext():
            if has_step:
                await task.step("log", lambda: None)
            await task.call("mailer", Mail(IDS))
            await task.approve(Mail(IDS))
        return await task.approve("Close?")

    outcome = await simulate(notify, "", subtasks={"mailer": "sent"}, answers=lambda _: True)
    assert (outcome.result, len(outcome.questions)) == (True, 2)
    assert [each.payload["to"] for each in outcome.subtasks] == [[8, 1] if is_from_0_10 else [1, 8]]


@pytest.mark.parametrize("key", ["dryRun", "DryRun", "DRY_RUN", "dryrun"])
async def test_other_spelling_is_named_once(key: str, caplog: pytest.LogCaptureFixture) -> None:
    # New classes have new names, so that no other test has used up their warning.
    kinds: list[Any] = [
        make_dataclass(f"Data{key}", [("dry_run", bool, field(default=False))]),
        msgspec.defstruct(f"Struct{key}", [("dry_run", bool, False)]),
        create_model(f"Model{key}", dry_run=(bool, False)),
    ]

    async def deploy(order: Any, task: mq9.RunningTask) -> None:
        await task.step("load", lambda: {key: True}, type=kinds[1])

    deploy.__annotations__["order"] = kinds[0] | Renamed
    with caplog.at_level(logging.WARNING, "mq9.client"):
        for _ in range(2):
            await simulate(deploy, {key: True})
            received_converter(list[kinds[2]])([{key: True}])  # type: ignore[valid-type]  # The class is chosen at run time.
        received_converter(Mail)({"to": 1, "subject": "another key"})
    assert len(caplog.messages) == 3
    assert all("`dry_run`" in each and f"`{key}`" in each for each in caplog.messages)
