"""Names that only type checkers import matter only in the types to which mq9 converts values.

tests/docs/test_newest_python.py also runs this file, without conftest.py.
"""

import asyncio
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final

import pytest

import mq9
from mq9.testing.server import MemoryServer

Run = Callable[[str], Any]

HEADERS: Final = {"text": "from __future__ import annotations", "lazy": ""}

PROGRAM: Final = """
import functools, wsgiref
from collections.abc import Awaitable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import mq9

if TYPE_CHECKING:
    import wsgiref.types
    from decimal import Decimal
    from mq9 import RunningTask

async def plain(item: Item, task: RunningTask, rate: Decimal | None = None) -> Item:
    return Item(item.count + 1)

def blocking(item: Item | None, task: RunningTask, *more: list[Decimal], app: wsgiref.types.WSGIApplication = None) -> Item:
    return Item(item.count + 1)

def deferred(item: "Item", task: RunningTask) -> Awaitable["Item"]:
    return plain(item, task)

@functools.wraps(plain)
async def decorated(*args: Decimal) -> Decimal:
    return await plain(*args)

class Counter:
    async def __call__(self, item: Item, task: RunningTask) -> Item:
        return Item(item.count + 1)

def price(item: Item) -> list[Decimal]:
    return [item.count]

@dataclass
class Item:
    count: int

@dataclass
class Invoice:
    total: Decimal

def invoice(item: Item) -> Invoice:
    return Invoice(1)
"""
FUNCTIONS: Final = [
    "plain",
    "blocking",
    "deferred",
    "decorated",
    "Counter()",
    "Counter().__call__",
    "functools.partial(plain, rate=2)",
]
WORKING: Final = {
    "result of a worker": "work = price",
    "type of a step": "def work(item: Item, task): return task.step('s', price, item, type=list[int])",
    "compensation": "def work(item: Item, task): return task.on_abort('s', plain, item, None) or [1]",
}
FAILING: Final = {
    "payload": "def work(item: dict[str, Decimal]): ...",
    "field of a payload": "def work(item: Invoice): ...",
    "result of a step": "def work(item: Item, task): task.step('s', price, item)",
    "field of a result": "def work(item: Item, task): task.step('s', invoice, item)",
    "field of an answer": "def work(item: Item, task): task.ask('Which?', type=Invoice)",
    "field of a signal": "def work(item: Item, task): task.wait_for('paid', type=Invoice)",
}
WORKING["alias"] = "type Order = Item\ndef work(item: Order): return [item.count]"
WORKING["generic"] = (
    "def same[T](x: T) -> T: return x\ndef work[T: Item](x: T, task): return task.step('s', same, [x.count])"
)
FAILING["alias"] = "type Prices = list[Decimal]\ndef work(item: Prices): ..."
if sys.version_info >= (3, 15):
    WORKING["lazy import"] = (
        "lazy from collections.abc import Mapping\ndef work(x: Mapping[str, int]): return [x['count']]"
    )
    WORKING["frozendict"] = (
        "def work(item, task): return [task.step('s', lambda x: x, frozendict(item))['count']]"
    )


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with MemoryServer() as server:
        yield server.url


async def result_of(function: Callable[..., Any], url: str) -> Any:
    async with mq9.connect(url) as client:
        address = await client.mailbox_create(max_deliver=1)
        async with client.work(address, function):
            return await (await client.submit(address, {"count": 1})).result(timeout_s=30)


@pytest.fixture(params=HEADERS)
def run(request: pytest.FixtureRequest, url: str, monkeypatch: pytest.MonkeyPatch) -> Run:
    """Adds source to the program, and returns the result of its function `work` for one item."""

    def run_source(source: str) -> Any:
        module = ModuleType("program")
        monkeypatch.setitem(sys.modules, module.__name__, module)
        code = compile(
            HEADERS[request.param] + PROGRAM + source, request.node.name, "exec", dont_inherit=True
        )
        exec(code, vars(module))  # noqa: S102  # older versions of Python cannot compile all of these programs
        return asyncio.run(result_of(module.work, url))

    return run_source


@pytest.mark.parametrize("function", FUNCTIONS)
def test_worker_gets_its_payload_in_its_type(run: Run, function: str) -> None:
    assert run(f"work = {function}") == {"count": 2}


@pytest.mark.parametrize("function", FUNCTIONS)
def test_step_returns_its_declared_type(run: Run, function: str) -> None:
    assert (
        run(
            f"async def work(item: Item, task): return repr(await task.step('s', {function}, item, None))"
        )
        == "Item(count=2)"
    )


@pytest.mark.parametrize("name", WORKING)
def test_program_runs(run: Run, name: str) -> None:
    assert run(WORKING[name]) == [1]


@pytest.mark.parametrize("name", FAILING)
def test_error_names_the_type_that_is_needed(run: Run, name: str) -> None:
    with pytest.raises(
        mq9.Mq9Error, match=r"'Decimal' is not defined.*outside of `if TYPE_CHECKING`"
    ):
        run(FAILING[name])


def test_step_with_a_keyword_of_its_function(run: Run) -> None:
    call = "task.step('s', plain, item, None, rate=None)"
    assert run(f"async def work(item: Item, task): return await {call}") == {"count": 2}
