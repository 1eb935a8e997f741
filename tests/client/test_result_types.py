"""A function gets what its step has returned, in each run. No type fails a task after its step."""

import enum
import math
import threading
from collections import Counter, deque
from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType, TypedDict
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PrivateAttr,
    SecretStr,
    field_serializer,
    field_validator,
)

import mq9
from mq9.client.durable.step_types import result_converter
from mq9.testing import ScriptError, simulate

pytestmark = pytest.mark.anyio
OrderId = NewType("OrderId", str)
NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


class CustomerId(str):
    __slots__ = ()


class Cents(int):
    pass


class Prefixed(str):
    __slots__ = ()

    def __new__(cls, text: str) -> Any:
        return super().__new__(cls, f"id-{text}")


class Status(enum.StrEnum):
    PAID = "paid"


class Size(enum.Enum):
    SMALL = (1, 2)


@dataclass
class Charges:
    cents: dict[CustomerId, Cents]


@dataclass
class Approve:
    reason: str


@dataclass
class Reject:
    reason: str


@dataclass
class Escalate(Reject):
    to: str


@dataclass
class Box[Item]:
    item: Item


@dataclass
class Sloppy:
    count: int = None
    file: Path = Path("a")
    total: Decimal = field(init=False, default=Decimal(0))


class Point(NamedTuple):
    x: float
    at: str | datetime


class Row(TypedDict):
    status: Status | str


class Score(msgspec.Struct, frozen=True):
    value: float


class Receipt(BaseModel):
    status: Status | str  # the provider can add states
    at: str | datetime = ""
    link: HttpUrl | None = None
    score: float = 0.0


class Basket(BaseModel):
    cents: int = Field(serialization_alias="total")
    _items: list[str] = PrivateAttr(default_factory=list)

    def add(self, item: str) -> Basket:
        self._items.append(item)
        return self

    def __repr__(self) -> str:
        return f"Basket({self.cents}, {self._items})"


class Doubled(BaseModel):
    number: int

    @field_validator("number")
    @classmethod
    def double(cls, number: int) -> int:
        return 2 * number


class Cat(BaseModel):
    kind: Literal["cat"] = "cat"


class Dog(BaseModel):
    kind: Literal["dog"] = "dog"


class Login(BaseModel):
    user: str
    token: SecretStr
    note: str = Field("", exclude=True)


class OpenLogin(BaseModel):
    token: SecretStr

    @field_serializer("token")
    def reveal(self, token: SecretStr) -> str:
        return token.get_secret_value()


class Connection:
    """JSON has no form for it."""

    port = 80


class Session(BaseModel):
    model_config = ConfigDict(arbitrary_types_allowed=True)
    connection: Connection


@dataclass
class Reply:
    text: str
    connection: Connection | None = None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()


def typed_repr(value: Any) -> str:
    """Also shows the subclasses of text and numbers."""
    if isinstance(value, Charges):
        return repr([(type(key), type(each), key, each) for key, each in value.cents.items()])
    return f"{type(value).__name__} {value!r}"


def replayed(kind: Any, result: Any) -> Any:
    result_type = result_converter(kind)
    row = msgspec.json.encode(result_type.stored(result).value)
    return result_type.read(msgspec.json.decode(row), {})


KEPT = [
    (Charges, Charges({CustomerId("c17"): Cents(500)})),
    (dict[Cents, OrderId], {Cents(5): "o1"}),
    (CustomerId, CustomerId("c17")),
    (Prefixed, Prefixed("7")),
    (Receipt, Receipt(status=Status.PAID, at=NEW_YEAR, link="http://127.0.0.1/a")),
    (Receipt, Receipt(status="paid", at="2030-01-01T00:00:00Z")),
    (Receipt, Receipt(status="new", score=math.inf, link="http://127.0.0.1/a")),
    (Status | str, Status.PAID),
    (Status | str, "paid"),
    (Row, {"status": Status.PAID}),
    (list[Approve | Reject], [Reject("forged"), Approve("fine"), Escalate("large", "ann")]),
    (Box[Approve | Reject], Box(Reject("forged"))),
    (Annotated[Cat | Dog, Field(discriminator="kind")], Dog()),
    (dict[tuple[int, int], Size], {(1, 2): Size.SMALL}),
    (Point, Point(math.nan, NEW_YEAR)),
    (Score, Score(-math.inf)),
    (list[int] | tuple[int, ...], (1, 2)),
    (frozenset[Decimal], frozenset({Decimal("1.10")})),
    (deque[int], deque([1])),
    (Counter[str], Counter("aab")),
    (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("Europe/Paris"))),
    (Path, Path("/a/b")),
    (Sloppy, Sloppy()),
    (Basket, Basket(cents=120).add("lamp")),
    (Doubled, Doubled(number=2)),
    (Any, {"score": [math.nan], "file": Path("a")}),
]


@pytest.mark.parametrize(("kind", "result"), KEPT, ids=lambda each: str(each)[:30])
def test_result_comes_back_as_it_was(kind: Any, result: Any) -> None:
    assert typed_repr(replayed(kind, result)) == typed_repr(result)


@pytest.mark.parametrize(
    ("kind", "result", "expected"),
    [
        (Approve, {"reason": "fine"}, Approve("fine")),
        (Score, {"value": math.inf}, Score(math.inf)),
        (str, Status.PAID, "paid"),
        (float, 1, 1.0),
        (list[int], (1, 2), [1, 2]),
        (dict[str, Any], {"at": NEW_YEAR}, {"at": "2030-01-01T00:00:00Z"}),
        (Any, {1: Approve("fine")}, {"1": {"reason": "fine"}}),
        (Reply, Reply("hello"), Reply("hello")),
        (OpenLogin, OpenLogin(token="t"), OpenLogin(token="t")),
    ],
)
def test_ordinary_result_needs_only_its_json(kind: Any, result: Any, expected: Any) -> None:
    assert typed_repr(replayed(kind, result)) == typed_repr(expected)
    is_described = "subclasses" in result_converter(kind).stored(result).value
    assert is_described == (kind is Score)


def test_row_of_release_0_7_keeps_its_subclass() -> None:
    fields = {"reason": "large", "to": "ann"}
    row = {"result": [fields], "subclasses": [[["0"], "Escalate", fields]]}
    assert result_converter(list[Reject]).read(row, {}) == [Escalate("large", "ann")]


@pytest.mark.parametrize(("kind", "result"), [KEPT[0], KEPT[4], KEPT[-1]])
async def test_each_run_gets_the_result_of_one_call(kind: Any, result: Any) -> None:
    calls, seen = [], []

    def pay() -> Any:
        calls.append(result)
        return result

    def function(_: None, task: mq9.SyncRunningTask) -> None:
        seen.append(typed_repr(task.step("pay", pay, type=kind)))
        task.sleep("night", 3600)

    await simulate(function)
    assert (len(calls), seen) == (1, [typed_repr(result)] * 2)


@pytest.mark.parametrize("kind", [Connection, list[Connection], Box[Connection], Session])
async def test_type_without_json_is_refused_before_the_step(kind: Any) -> None:
    calls = []
    outcome = await simulate(lambda _, task: task.step("open", calls.append, 1, type=kind))
    assert calls == []
    assert "JSON has no form for the Connection" in outcome.reason


async def test_clean_up_can_return_anything() -> None:
    def close() -> Connection:
        return Connection()

    async def function(_: None, task: mq9.RunningTask) -> None:
        await task.on_abort("close", close)
        raise mq9.TaskFailed("gave up")

    outcome = await simulate(function)
    assert (outcome.reason, [each.name for each in outcome.cleanup]) == ("gave up", ["close"])


async def test_wrong_type_pauses_the_task() -> None:
    with pytest.raises(ScriptError, match=r"paused.*count does not have its declared type"):
        await simulate(lambda _, task: task.step("count", str, "many", type=int))


LOGIN = Login(user="ann", token="hunter2", note="hunter3")
LOSSES = {
    "secret": (Login, LOGIN, lambda each: f"{each.token.get_secret_value()}", "hunter2"),
    "excluded": (Login, LOGIN, lambda each: each.note.upper(), "HUNTER3"),
    "field": (Reply, Reply("", Connection()), lambda each: each.connection.port, 80),
    "undeclared": (Any, Connection(), lambda each: each.port, 80),
}


@pytest.mark.parametrize("loss", LOSSES)
async def test_replay_pauses_if_it_uses_a_lost_part(loss: str) -> None:
    kind, result, use, expected = LOSSES[loss]
    seen = []

    async def function(_: None, task: mq9.RunningTask) -> None:
        returned = await task.step("open", lambda: result, type=kind)
        if not seen:
            seen.append(use(returned))
        await task.sleep("night", 3600)
        use(returned)

    with pytest.raises(ScriptError, match=r"paused.*a replay needs result"):
        await simulate(function)
    assert seen == [expected]


async def test_unused_secret_is_reported_and_not_stored(caplog: pytest.LogCaptureFixture) -> None:
    log_before_step = []

    def log_in() -> Login:
        log_before_step.append(caplog.text)
        return LOGIN

    async def function(_: None, task: mq9.RunningTask) -> str:
        login = await task.step("log in", log_in)
        user = await task.step("greet", lambda each: each.user, login)
        await task.sleep("night", 3600)
        return user

    assert (await simulate(function)).result == "ann"
    [log] = log_before_step
    assert "a replay will lack Login.token, Login.note" in log
    assert "hunter" not in repr(result_converter(Login).stored(LOGIN).value)


async def test_secret_in_a_result_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    class Account(BaseModel):
        logins: list[Login]

    await simulate(lambda _: Account(logins=[LOGIN]))
    assert "lacks the value of Login.token, Login.note" in caplog.text


async def test_own_id_class_in_input_signal_and_answer() -> None:
    charges = Charges({CustomerId("c17"): Cents(500)})

    async def function(given: Charges, task: mq9.RunningTask) -> list[str]:
        signal = await task.wait_for("paid", type=Charges)
        return [typed_repr(each) for each in (given, signal, await task.ask("?", type=Charges))]

    outcome = await simulate(function, charges, signals={"paid": charges}, answers={"?": charges})
    assert outcome.result == [typed_repr(charges)] * 3
