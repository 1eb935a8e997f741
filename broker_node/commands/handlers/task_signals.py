"""TASK.SIGNALS.{address}.{task}: read one page of a task's signals, or wait for the next one."""

from functools import partial
from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.delivery_pause import pause_notice
from broker_node.mailbox.state.task_watch import TaskWatch
from broker_node.mailbox.tasks.signals import read_signals
from broker_node.mailbox.tasks.step_log import NUMBER_MAX
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import FETCH_WAIT_MS_MAX, SCAN_ROW_BYTES
from mq9.errors import Mq9Error
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode


class TaskSignalsRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.SIGNALS."""

    after: int | None = None
    max_wait_ms: int | None = None
    fence: str | None = None  # Some workers send it with each request. A read needs none.
    values: bool | None = None  # As for TASK.STEPS, but the reply always has them.


_decoder: Final = msgspec.json.Decoder(TaskSignalsRequest)


def handle(request: Request) -> None:
    """Reply: `{error, signals, next, now_ms, more?}`."""
    body = decode(_decoder, request.payload)
    partition, task, mailbox = request.partition, task_in(request), request.mailbox()
    wait_ms = bounded("max_wait_ms", body.max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX)
    after = bounded("after", body.after, 0, 0, NUMBER_MAX)

    def has_news() -> bool:
        record = partition.tasks.store.durable_record(mailbox, task)
        if record is None or record.has_ended:
            return True
        return record.log is not None and record.log.signals > after

    def on_news(failure: Mq9Error | None) -> None:
        if failure is not None:
            request.fail(failure)
        else:
            partition.mailboxes.scans.run(
                request.client.id,
                _reply(request, mailbox, task, after),
                request.fail,
                request.account.name,
            )

    watch = TaskWatch(mailbox, task, after, request, on_news, has_news)
    partition.run_after_task(
        mailbox, task, partial(partition.tasks.watches.wait, watch, wait_ms), request.fail
    )


def _reply(request: Request, mailbox: Mailbox, task: bytes, after: int) -> Scan:
    request.partition.check_open()
    clock, is_receiver = request.partition.clock, request.is_receiver(mailbox)
    log = request.partition.tasks.store.get_log(mailbox, task)
    found = read_signals(mailbox, log, after)
    signals = []
    for number, signal in found:
        value = {"value": msgspec.Raw(signal.value)} if is_receiver else {}
        sender = {"by": signal.by} if is_receiver and signal.by else {}
        signals.append(
            {
                "number": number,
                "name": signal.name,
                **value,
                **sender,
                "time_ms": shown_ms(clock, signal.time_ms),
            }
        )
    # Without any rows, the cursor moves to the end, because the latest signals may be freed.
    last = found[-1][0] if found else max(after, log.signals)
    flags = pause_notice(mailbox, clock)
    if found and last < log.signals:
        flags["more"] = True
    request.respond(
        success(signals=signals, next=last, now_ms=shown_ms(clock, clock.wall_ms()), **flags)
    )
    yield len(found) + sum([len(signal.value) for _, signal in found]) // SCAN_ROW_BYTES
