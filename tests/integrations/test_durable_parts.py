"""The parts of mq9/integrations/durable without IO."""

import json
import random
import threading
import time
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from email.utils import formatdate
from http import HTTPStatus
from types import SimpleNamespace
from typing import Any

import pytest

import mq9
from mq9.integrations.durable.agent_run import ToolCall
from mq9.integrations.durable.context_log import ContextLog, WorkerContext
from mq9.integrations.durable.failures import retry_after_s
from mq9.integrations.durable.turns import Turn, history_in, merged_state, paired, split
from mq9.integrations.durable.typed_values import class_in, restored


def items_in(entries: list[Any]) -> list[Any]:
    return [item for turn in history_in(entries) for item in turn.items]


def test_entries_give_back_each_rewritten_history() -> None:
    chance = random.Random(1)
    for _ in range(50):
        entries: list[Any] = []
        for number in range(6):
            earlier, own = history_in(entries), Turn(str(number))
            entries.append(own.entry_adding([chance.randrange(9)], "prompt"))
            own.apply(entries[-1])
            items = [*items_in(entries), chance.randrange(9)]
            start = chance.randrange(len(items))
            items[start : start + chance.randrange(4)] = chance.choices(
                range(20), k=chance.randrange(3)
            )
            parts = split(items, [each.items for each in earlier], own.items)
            entries += filter(None, map(Turn.entry_for, [*earlier, own], parts))
            assert items_in(entries) == items


def test_agent_reads_its_own_turn_of_each_task() -> None:
    entries = [
        {"turn": each, "task": each[1], "agent": each[0], "at": 0, "items": [each]}
        for each in ("a1", "b1", "c2", "b2")
    ]
    assert [turn.id for turn in history_in(entries, "a")] == ["a1", "b2"]
    assert items_in(entries) == ["a1", "b1", "c2", "b2"]


def test_state_of_later_turns_wins_over_a_retried_one() -> None:
    start, own, newer = (
        {"name": 0, "paid": 0},
        {"name": 1, "paid": 1},
        {"name": 2, "paid": 0, "new": 2},
    )
    assert merged_state(start, own, newer) == {"name": 2, "paid": 1, "new": 2}


def test_sliding_window_stores_no_item_again() -> None:
    assert split(["summary", "b2", "c1", "c2"], [["a1"], ["b1", "b2"]], ["c1"]) == [
        [],
        ["summary", "b2"],
        ["c1", "c2"],
    ]
    assert Turn("b", pool=["b1", "b2"], order=[0, 1]).entry_for(["b2"]) == {
        "turn": "b",
        "at": 2,
        "items": [],
        "order": [1],
    }


def test_turn_without_one_of_its_entries_is_void() -> None:
    entries = [
        {"turn": turn, "at": at, "items": [f"{turn}{at}"]}
        for turn, at in (("a", 0), ("a", 2), ("a", 3), ("b", 0))
    ]
    assert items_in(entries) == ["b0"]


@pytest.mark.parametrize(
    ("stored", "right"),
    [
        ("c1 c2 r2 user", "c1 c2 r2 ?1 user"),
        ("r1 c1 r1 r1 c1", "c1 r1 c1 ?1"),
        ("c1 text r1", "c1 text r1"),
    ],
)
def test_each_call_gets_one_result(stored: str, right: str) -> None:
    def ids(letter: str) -> Any:
        return lambda item: [item[1:]] * (item[0] == letter)

    assert (
        paired(stored.split(), ids("c"), ids("r"), lambda _, call_id: f"?{call_id}")
        == right.split()
    )


@dataclass
class Context:
    value: Any = None
    notes: list[Any] = field(default_factory=lambda: [{"old": 1}, "last"])


class Database:
    def read(self) -> None:
        """It has a method, so it is no data."""


def changes_of(context: Context, value: Any) -> Any:
    with ContextLog(context, object()).recording() as take:
        context.value = context.notes[1] = value
        context.notes[0].clear()
        return json.loads(json.dumps(take()))


@pytest.mark.parametrize(
    "value",
    [
        "a",
        1.5,
        b"\xff",
        {7: (True, {"b"})},
        date(2026, 1, 2),
        Decimal("1.10"),
        HTTPStatus.OK,
        Context(SimpleNamespace(a=1)),
    ],
)
def test_replay_restores_the_context_with_its_types(value: Any) -> None:
    first, replayed = Context(), Context()
    ContextLog(replayed, object()).apply(changes_of(first, value))
    assert repr(replayed) == repr(first)


def test_selected_element_stays_one_object_in_a_replay() -> None:
    first, replayed = Context(), Context()
    element = replayed.notes[0]
    with ContextLog(first, object()).recording() as take:
        first.value = first.notes[0]
        ContextLog(replayed, object()).apply(json.loads(json.dumps(take())))
    assert replayed.value is replayed.notes[0] is element


def test_replay_warns_of_a_private_change(caplog: pytest.LogCaptureFixture) -> None:
    first, replayed = Context(Database()), Context(Database())
    vars(first.value)["_rows"], vars(replayed.value)["_rows"] = (rows := []), []
    with ContextLog(first, object()).recording() as take:
        rows.append("secret")
        changes = json.dumps(take())
    ContextLog(replayed, object()).apply(json.loads(changes))
    assert ("context.value._rows" in caplog.text, "secret" in changes) == (True, False)


def test_class_is_stored_only_if_its_json_gives_the_value_back() -> None:
    stored = [{"value": "2026-01-02", "notes": []}]
    assert restored(stored, class_in([Context("2026-01-02", [])], stored)) == [
        Context("2026-01-02", [])
    ]
    assert class_in([Context(date(2026, 1, 2), [])], stored) == ""
    assert restored(stored, "gone.Order") == stored


def test_replay_leaves_a_shared_context_alone() -> None:
    changes = changes_of(shared := Context(), "old")
    shared.value = "of another task"
    ContextLog(shared, object()).apply(changes)
    assert shared.value == "of another task"


def test_value_that_cannot_be_restored_is_named() -> None:
    with pytest.raises(mq9.TaskFailed, match=r"context\.value.*_thread\.lock cannot be stored"):
        ContextLog(Context(), object()).apply(changes_of(Context(), threading.Lock()))


def test_tasks_share_services_and_no_data(caplog: pytest.LogCaptureFixture) -> None:
    context = WorkerContext(given := Context(Database()), "deps")
    with context.copied() as own:
        own.value.rows = [1]
    assert not caplog.messages
    for _ in range(2):
        with context.copied() as own:
            own.notes[0]["old"] = 2
    assert caplog.text.count("its own copy of `deps.notes.0`") == 1
    assert (own.value is given.value, given.notes) == (True, Context().notes)


def test_approval_shows_each_argument() -> None:
    def question(chars: int) -> Any:
        return ToolCall("write", "1", json.dumps({"text": "é" * chars, "path": "/a"})).question(
            "approve"
        )

    assert question(20_000) == {
        "approve": "write",
        "arguments": {"text": "é" * 20_000, "path": "/a"},
    }
    assert (question(200_000)["arguments"]["path"], question(200_000)["cut"]) == ("/a", True)
    with pytest.raises(mq9.TaskFailed, match="do not fit"):
        ToolCall("delete", "1", json.dumps(list(range(20_000)))).question("approve")


def test_retry_after_in_each_form() -> None:
    def pause_s(name: str, value: str) -> float:
        failure: Any = OSError()
        failure.response = SimpleNamespace(headers={name: value})
        return retry_after_s(ExceptionGroup("all models", [failure]))

    assert [pause_s("Retry-After", each) for each in (" 90", "soon", "-1", "nan", "inf")] == [
        90,
        0,
        0,
        0,
        86_400,
    ]
    assert pause_s("retry-after-ms", "1500") == 1.5
    assert 3000 < pause_s("retry-after", formatdate(time.time() + 3600, usegmt=True)) <= 3600
