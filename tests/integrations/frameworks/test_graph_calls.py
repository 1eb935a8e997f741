"""A function calls graphs several times: for other inputs, as a backup, or to retry."""

from typing import Any

import pytest
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from typing_extensions import TypedDict

import mq9
from mq9.integrations.langgraph import graph_worker
from mq9.testing import simulate


class Database(InMemorySaver):
    """The adapter does not replace this checkpointer."""


pytestmark = [
    pytest.mark.anyio,
    pytest.mark.slow,
    pytest.mark.parametrize("saver", [lambda: None, InMemorySaver, Database]),
]


class Order(TypedDict):
    number: int


def cashier(paid: list[int], saver: Any, failures: int = 0) -> Any:
    errors = [ConnectionError("down") for _ in range(failures)]

    async def pay(order: Order) -> None:
        paid.append(order["number"])

    async def confirm(_: Order) -> None:
        if errors:
            raise errors.pop()
        interrupt("Send the receipt?", response_schema=bool)

    builder = StateGraph(Order).add_sequence([pay, confirm]).add_edge(START, "pay")
    return graph_worker(builder.compile(checkpointer=saver))


async def test_each_call_gets_its_own_state(saver: Any) -> None:
    paid: list[int] = []
    shared = saver()
    first, backup = cashier(paid, shared, failures=1), cashier(paid, shared)

    async def work(_: None, task: mq9.RunningTask) -> list[int]:
        with pytest.raises(ConnectionError):
            await first({"number": 1}, task)
        return [(await backup({"number": each}, task))["number"] for each in (2, 3, 3)]

    outcome = await simulate(work, answers=lambda _: True)
    assert (outcome.result, paid) == ([2, 3, 3], [1, 2, 3, 3])


async def test_retry_loop_does_not_pay_twice(saver: Any) -> None:
    paid: list[int] = []
    graph = cashier(paid, saver(), failures=2)

    async def work(_: None, task: mq9.RunningTask) -> Any:
        while True:
            try:
                return await graph({"number": 1}, task)
            except ConnectionError:
                await task.sleep("back off", 3600)

    outcome = await simulate(work, answers=lambda _: True)
    assert (outcome.result, paid) == ({"number": 1}, [1])
