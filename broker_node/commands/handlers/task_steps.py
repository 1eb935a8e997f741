"""TASK.STEPS.{address}.{task}: read one page of the steps of a task."""

from functools import partial
from typing import Final

import msgspec

from broker_node.base.scans import Scan
from broker_node.commands.error_texts import reads_errors
from broker_node.commands.handlers.task_get import snapshot_fields
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.tasks.step_log import JOURNAL_FORMAT, NUMBER_MAX
from broker_node.mailbox.tasks.steps import read_steps, shown_steps, without_decisions
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import SCAN_ROW_BYTES, STEP_PAGE_MAX
from mq9.protocol.replies import success
from mq9.protocol.requests import bounded, decode


class TaskStepsRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.STEPS."""

    fence: str | None = None  # Some workers send it with each request. A read needs none.
    after: int | None = None
    limit: int | None = None
    values: bool | None = None
    snapshot: bool | None = None
    redact: bool | None = None
    repairs: bool | None = None  # The client knows that the rows of decisions are not sealed.


_decoder: Final = msgspec.json.Decoder(TaskStepsRequest)


def handle(request: Request) -> None:
    """Reply: `{error, steps, count, now_ms, round, retried_at, next?}`."""
    body = decode(_decoder, request.payload)
    partition, task, mailbox = request.partition, task_in(request), request.mailbox()
    run = partial(partition.run_scan, request, mailbox, _reply(request, mailbox, task, body))
    partition.run_after_task(mailbox, task, run, request.fail)


def _reply(request: Request, mailbox: Mailbox, task: bytes, body: TaskStepsRequest) -> Scan:
    after = bounded("after", body.after, 0, 0, NUMBER_MAX)
    limit = bounded("limit", body.limit, STEP_PAGE_MAX, 1, STEP_PAGE_MAX)
    clock = request.partition.clock
    log = request.partition.tasks.store.get_log(mailbox, task)
    rows, following = read_steps(mailbox, task, log, after, limit)
    if log.has_sealed_decision and body.values and not body.repairs:
        # A worker of release 0.7 would fail a sealed task for a row that is not sealed. Without
        # the row, it treats the call as if nobody had decided.
        rows = without_decisions(rows)
    is_reader = reads_errors(request, mailbox, redact=body.redact)
    steps = shown_steps(
        rows, clock, has_values=bool(body.values) and is_reader, has_errors=is_reader
    )
    fields = {
        "count": log.count,
        "now_ms": shown_ms(clock, clock.wall_ms()),
        "round": log.round,
        "retried_at": log.retried_at,
        "journal": JOURNAL_FORMAT,
    }
    if log.has_corrected_input:
        fields["corrected"] = True
    if log.corrected_at:
        fields["corrected_at"] = log.corrected_at
    if body.snapshot and is_reader:
        fields |= snapshot_fields(request.partition, mailbox, task, reads_objects=True)
    if following:
        fields["next"] = following
    request.respond(success(steps=msgspec.Raw(steps), **fields))
    yield len(rows) + sum(map(len, rows)) // SCAN_ROW_BYTES
