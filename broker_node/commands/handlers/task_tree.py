"""TASK.TREE.{address}.{task}: list a task and its descendants, with their states and questions.

The task keeps a copy of the state of each descendant, its *node*. So the tree is read in one
mailbox, and with one grant (docs/design/tasks.md#subtasks).
"""

import re
from functools import partial
from typing import Final

import msgspec

from broker_node.access.control import Need
from broker_node.base.scans import Scan
from broker_node.commands.answer_rights import right_to_answer
from broker_node.commands.error_texts import reads_errors_at
from broker_node.commands.request import Request
from broker_node.commands.task_names import task_in
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import OWN_NODE, TaskRecord
from broker_node.mailbox.tasks.cleanup_states import state_of_descendant
from broker_node.mailbox.tasks.ledger import missing_task
from broker_node.mailbox.tasks.task_store import TaskStore
from broker_node.mailbox.tasks.tree import (
    Node,
    node_name,
    own_node,
    place_fields,
    question_fields,
    read_nodes,
)
from mq9.common.base.clock import shown_ms
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SCAN_ROW_BYTES, TREE_PAGE_BYTES
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_is_node: Final = re.compile(r"[0-7][0-9a-f]{15}").fullmatch
# One read from the store returns up to this many nodes or events.
_ROWS: Final = internal_bound("commands.task_tree.rows", 32)


class TaskTreeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.TREE."""

    fence: str | None = None  # Some workers send it with each request. A read needs none.
    after: str | None = None
    redact: bool | None = None


_decoder: Final = msgspec.json.Decoder(TaskTreeRequest)


def handle(request: Request) -> None:
    """Reply: `{error, tasks, next?}`."""
    body = decode(_decoder, request.payload)
    after = body.after
    if after and not _is_node(after):
        raise error(
            "INVALID_REQUEST", reason="after must be the value of `next` in an earlier reply"
        )
    partition, task, mailbox = request.partition, task_in(request), request.mailbox()
    scan = _reply(request, mailbox, task, int(after or "0", 16), redact=body.redact)
    run = partial(partition.run_scan, request, mailbox, scan)
    partition.run_after_task(mailbox, task, run, request.fail)


def _reply(
    request: Request, mailbox: Mailbox, task: bytes, after: int, *, redact: bool | None
) -> Scan:
    record = None if mailbox.is_removed else TaskStore.read_record(mailbox, task)
    if record is None:
        raise missing_task(mailbox, task)

    def describe(node: Node) -> dict[str, object]:
        if node.reason and not reads_errors_at(request, mailbox, node.address, redact=redact):
            node.reason = node.redacted_reason
        return _describe(request, mailbox, record, node)

    tasks: list[object] = []
    if not after:  # The first page begins with the task itself.
        root = own_node(mailbox, task, record)
        yield from _add_times(mailbox, root)
        tasks.append(describe(root))

    # Pages follow the ids of the nodes, and each page is then sorted by their positions.
    found: list[tuple[int, bytes]] = []
    size_bytes = 0
    while size_bytes < TREE_PAGE_BYTES:
        nodes = read_nodes(mailbox, task, after, _ROWS)
        if not nodes:
            break
        for node in nodes:
            text = msgspec.json.encode(describe(node))
            found.append((node.position, text))
            size_bytes += len(text)
            after = node.id
            yield len(node.times) + len(text) // SCAN_ROW_BYTES
            if size_bytes >= TREE_PAGE_BYTES:
                break
    tasks += [msgspec.Raw(text) for _, text in sorted(found)]
    more = {"next": node_name(after)} if size_bytes >= TREE_PAGE_BYTES else {}
    request.respond(success(tasks=tasks, **more))


def _add_times(mailbox: Mailbox, root: Node) -> Scan:
    """Give the node of the task itself the times of its states, which only its events have."""
    after = 0
    while after < root.generation:
        events = TaskStore.read_events(
            mailbox, root.task, after, root.generation, _ROWS, TREE_PAGE_BYTES
        )
        if not events:
            return
        for _, event in events:
            root.add_time(event.state, event.time_ms)
        after, _ = events[-1]
        yield _ROWS


def _describe(
    request: Request, mailbox: Mailbox, record: TaskRecord, node: Node
) -> dict[str, object]:
    """Return the fields of one node. `record` is that of the task whose tree the client reads."""
    shown = partial(shown_ms, request.partition.clock)
    fields = place_fields(node)
    fields.update(
        attempt=node.attempt, created_ms=shown(node.created_ms), updated_ms=shown(node.updated_ms)
    )
    fields["times"] = [{"state": state, "time_ms": shown(time_ms)} for state, time_ms in node.times]
    if node.runs:
        fields["worked_ms"] = node.worked_ms
        fields["runs"] = [
            {"started_ms": shown(started_ms)} | ({"ended_ms": shown(ended_ms)} if ended_ms else {})
            for started_ms, ended_ms in node.runs
        ]
    if compensation := state_of_descendant(record, node):
        fields["compensation"] = compensation
    if node.id != OWN_NODE:
        fields.update(
            parent="" if node.parent == record.opening.node else node_name(node.parent),
            key=node.key,
        )
    # The id of a descendant permits access to it, so only a receiver of its mailbox learns it.
    if node.task and (
        node.id == OWN_NODE or request.refusal([Need("receive", node.address)]) is None
    ):
        fields["task"] = node.task.decode()
    if node.reason:
        fields["reason"] = node.reason
    if node.usage:
        fields["usage"] = node.usage
    if node.wait:
        fields["waiting"] = node.wait
    if node.question and not record.has_ended:
        question = question_fields(node, request.partition.clock, record)
        fields["question"] = question | right_to_answer(request, mailbox, node)
    return fields
