"""The signals that a task has accepted and its function has not read: no step refers to them."""

from __future__ import annotations

from collections.abc import Generator
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.signals import read_signals
from broker_node.mailbox.tasks.step_log import StepLog
from broker_node.mailbox.tasks.steps import Step, read_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.clock import Clock, shown_ms
from mq9.limits import SCAN_ROW_BYTES, STEP_PAGE_MAX

_SHOWN_MAX: Final = 100
_steps: Final = msgspec.json.Decoder(Step)


def unread_signals(
    store: TaskStore, mailbox: Mailbox, task: bytes, clock: Clock
) -> Generator[int, None, list[dict[str, object]]]:
    """A scan that returns the oldest ones, as clients get them."""

    def log() -> StepLog:
        """Rows can be freed or evicted between two turns."""
        found = store.get_durable(mailbox, task).log
        return StepLog(0) if found is None or found.is_trimmed else found

    taken: set[int | None] = set()
    after = 0
    while True:
        rows, after = read_steps(mailbox, task, log(), after, STEP_PAGE_MAX)
        taken.update(step.ref for step in map(_steps.decode, rows) if step.kind == "signal")
        yield len(rows) + sum(map(len, rows)) // SCAN_ROW_BYTES
        if not after:
            break
    unread: list[dict[str, object]] = []
    while len(unread) < _SHOWN_MAX and (signals := read_signals(mailbox, log(), after)):
        for number, signal in signals:
            if number not in taken:
                unread.append(
                    {
                        "number": number,
                        "name": signal.name,
                        "time_ms": shown_ms(clock, signal.time_ms),
                    }
                )
        after = signals[-1][0]
        yield len(signals) + sum(len(signal.value) for _, signal in signals) // SCAN_ROW_BYTES
    return unread[:_SHOWN_MAX]
