"""Finds the signals that a task has accepted but not read, which means that no step names them."""

from collections.abc import Generator
from typing import Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import StepLog
from broker_node.mailbox.tasks.signals import read_signals
from broker_node.mailbox.tasks.steps import Step, read_steps
from broker_node.mailbox.tasks.task_store import TaskStore
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import SCAN_ROW_BYTES, STEP_PAGE_MAX

_SHOWN_MAX: Final = 100
_steps: Final = msgspec.json.Decoder(Step)


def unread_signals(
    store: TaskStore, mailbox: Mailbox, task: bytes, clock: Clock
) -> Generator[int, None, dict[str, object]]:
    """Scan whose result is the fields of a reply with the oldest unread signals of a task."""

    def log() -> StepLog:
        """Read the log again, because its rows can be freed or evicted between two iterations."""
        found = store.get_durable(mailbox, task).log
        return StepLog(0) if found is None or found.is_trimmed else found

    taken: set[int | None] = set()
    after_step = 0
    while True:
        rows, after_step = read_steps(mailbox, task, log(), after_step, STEP_PAGE_MAX)
        taken.update(step.ref for step in map(_steps.decode, rows) if step.kind == "signal")
        yield len(rows) + sum(map(len, rows)) // SCAN_ROW_BYTES
        if not after_step:
            break

    unread: list[dict[str, object]] = []
    after_signal = 0
    while len(unread) <= _SHOWN_MAX:
        signals = read_signals(mailbox, log(), after_signal)
        if not signals:
            break
        for number, signal in signals:
            if number not in taken:
                time_ms = shown_ms(clock, signal.time_ms)
                unread.append({"number": number, "name": signal.name, "time_ms": time_ms})
        after_signal = signals[-1][0]
        yield len(signals) + sum(len(signal.value) for _, signal in signals) // SCAN_ROW_BYTES
    if len(unread) > _SHOWN_MAX:
        return {"unread_signals": unread[:_SHOWN_MAX], "more_unread_signals": True}
    return {"unread_signals": unread} if unread else {}
