"""A declared deque keeps its limit, and a defaultdict its factory, or the task gets a warning."""

from collections import defaultdict, deque
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

import mq9
from mq9.testing import simulate

pytestmark = pytest.mark.anyio


@dataclass
class Chat:
    recent: deque[int]
    by_user: defaultdict[str, list[int]]


class Stock(BaseModel):
    recent: deque[int] = deque()
    counts: defaultdict[str, int]


async def results_of_both_runs(kind: Any, result: Any) -> list[Any]:
    seen = []

    async def function(_: None, task: mq9.RunningTask) -> None:
        seen.append(await task.step("read", lambda: result, type=kind))
        await task.sleep("night", 3600)

    await simulate(function)
    return [seen[0], seen[-1]]


@pytest.mark.parametrize(
    ("kind", "result"),
    [
        (deque[int], deque([1, 2], maxlen=2)),
        (list[deque[int]] | None, [deque(maxlen=0)]),
        (defaultdict[str, list[int]], defaultdict(list)),
        (Chat, Chat(deque([1], maxlen=3), defaultdict(list, ann=[1]))),
        (Stock, Stock(recent=deque([1], maxlen=3), counts=defaultdict(int, lamp=1))),
    ],
)
async def test_option_is_kept(kind: Any, result: Any, caplog: pytest.LogCaptureFixture) -> None:
    assert repr(await results_of_both_runs(kind, result)) == repr([result, result])
    assert "will lack" not in caplog.text


async def test_own_factory_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    results = await results_of_both_runs(defaultdict[str, int], defaultdict(lambda: 100, lamp=1))
    assert [(each, each.default_factory) for each in results] == [({"lamp": 1}, None)] * 2
    assert "will lack the default_factory" in caplog.text


async def test_model_still_supplies_a_factory(caplog: pytest.LogCaptureFixture) -> None:
    results = await results_of_both_runs(Stock, Stock(counts=defaultdict(lambda: 0)))
    assert [each.counts["lamp"] for each in results] == [0, 0]
    assert "will lack the default_factory" in caplog.text


async def test_declared_dict_needs_no_factory(caplog: pytest.LogCaptureFixture) -> None:
    assert repr(await results_of_both_runs(dict[str, int], defaultdict(lambda: 1))) == "[{}, {}]"
    assert "will lack" not in caplog.text
