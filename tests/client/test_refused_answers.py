"""Which answers a worker refuses, and that a stored verdict stays."""

from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, TypedDict

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field

import mq9
from mq9.adapters import AnswerRules
from mq9.client.tasks.json_schemas import schema_of
from mq9.testing import After, AnswerBy, InOrder, ScriptError, simulate, simulate_sync

pytestmark = pytest.mark.anyio


@dataclass
class Guest:
    name: str
    nights: int = 1

    def __post_init__(self) -> None:
        assert self.nights > 0, "nights must be positive"


@dataclass
class Party:
    guests: list[Guest] = field(default_factory=list)
    host: Guest | None = None


class Options(TypedDict, total=False):
    rush: bool


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    dry_run: bool = False


class Review(BaseModel):
    amount: Decimal = Field(Decimal(0), validation_alias=AliasChoices("amount", "sum"))
    note: str = ""


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    note: str = ""


def refusal(kind: Any, answer: Any) -> str:
    return AnswerRules({"type": kind}, is_sealed=False).refusal_for(answer)


@pytest.mark.parametrize(
    ("kind", "answer", "words"),
    [
        (Guest, {"name": "Ana", "night": 3}, ["`nights`", "`night`"]),
        (Guest, {"name": "Ana", "nights": 0}, ["positive"]),
        (Guest, '{"name": "Ana", "night": 3}', ["`nights`"]),
        (Party, {"guests": [{"name": "A"}, {"name": "B", "night": 1}]}, ["$.guests[1]"]),
        (Party, {"host": {"name": "A", "night": 1}}, ["$.host"]),
        (dict[str, Guest], {"a": {"name": "A", "night": 1}}, ["$.a"]),
        (Guest | Review, {"name": "A", "night": 1}, ["`nights`"]),
        (Options, {"rash": True}, ["`rush`"]),
        (Tagged, {"type": "Tagged", "dry_run": True}, ["`dryRun`"]),
        (Review, {"amount": "19,90"}, ["amount: Input should be a valid decimal"]),
        (Review, {"amonut": 5, "note": ""}, ["`amount`"]),
    ],
)
def test_refusal_names_the_field(kind: Any, answer: Any, words: list[str]) -> None:
    assert all(word in refusal(kind, answer) for word in words), refusal(kind, answer)


@pytest.mark.parametrize(
    ("kind", "answer"),
    [
        (Guest, {"name": "Ana"}),
        (Guest, {"name": "Ana", "nights": 2, "pet": "cat"}),
        (Guest, {"name": "Ana", "user": "bob"}),
        (Tagged, {"type": "Tagged"}),
        (Review, {"sum": 5}),
        (Open, {"other": 1}),
        (dict[str, int], {"any": 1}),
    ],
)
def test_default_and_further_key_are_accepted(kind: Any, answer: Any) -> None:
    assert refusal(kind, answer) == ""


def test_text_is_json_only_if_nothing_else_fits() -> None:
    def accepted(kind: Any, text: str) -> Any:
        return AnswerRules({"type": kind}, is_sealed=False).accepted(text)

    assert accepted(tuple[int, int], "[1, 2]") == (1, 2)
    assert accepted(int | None, "null") is None
    assert accepted(int | str, "5") == "5"
    assert accepted(Any, "5") == "5"


def test_accepted_answer_is_not_judged_again() -> None:
    rules = AnswerRules({"type": Guest}, is_sealed=False)
    assert rules.converted({"name": "Ana", "night": 3}) == Guest("Ana")
    assert rules.has_declared_form({"name": "Ana", "night": 3})


async def test_repeated_question_keeps_its_verdicts() -> None:
    async def twice(_: str, task: mq9.RunningTask) -> Any:
        return [await task.ask("Size?", type=tuple[int, int]) for _ in range(3)]

    answers = {"Size?": InOrder("[1, 2]", "big", [3, 4], "[5, 6]")}
    assert (await simulate(twice, "", answers=answers)).result == [[1, 2], [3, 4], [5, 6]]


def test_simulated_approvers() -> None:
    def refund(_: str, task: mq9.SyncRunningTask) -> Any:
        is_approved = task.approve("Pay?", name="pay", timeout_s=60, approvers=["group:finance"])
        answered = task.last_answer("pay")
        assert answered is not None
        return [is_approved, answered.user, answered.on_behalf_of, answered.is_default]

    def result(answer: Any) -> Any:
        return simulate_sync(refund, "", answers={"pay": answer}).result

    assert result(AnswerBy("ana", groups=["finance"], on_behalf_of="Bob")) == [
        True,
        "ana",
        "Bob",
        False,
    ]
    assert result(True) == [True, "", "", False]
    assert result(After(61)) == [False, "", "", True]
    with pytest.raises(ScriptError, match="none of the approvers"):
        result(AnswerBy("eve"))


def test_field_without_a_schema_keeps_the_others() -> None:
    class Handle:
        pass

    class Model(BaseModel):
        model_config = ConfigDict(arbitrary_types_allowed=True)
        note: str
        handle: Handle | None = None

    record = msgspec.defstruct("Record", [("note", str), ("handle", Handle)])
    for kind in (Model, record):
        assert list((schema_of(kind) or {})["properties"]) == ["note", "handle"]
