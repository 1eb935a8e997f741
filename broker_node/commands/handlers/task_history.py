"""TASK.HISTORY.{address}.{task}: a worker reads its task's conversation, or appends an entry.

A task that belongs to a conversation is one of its *turns*. The worker has no grant for the
session that stores the conversation, and uses the rights of the task's caller instead.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, Literal

import msgspec

from broker_node.access.guards import GuardTicket
from broker_node.base.callbacks import Done
from broker_node.commands.content import mark_task, screen_task, screen_value
from broker_node.commands.references import link_of_snapshot
from broker_node.commands.request import Request, id_in
from broker_node.mailbox.context.entries import HistoryRequest, NewEntry, RemoteHistory
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task
from broker_node.partitions.partition import Partition
from mq9.common.config.limits import PAYLOAD_BYTES_HARD_MAX, STEP_PAGE_MAX
from mq9.errors import Mq9Error, RequestError, error
from mq9.protocol import headers
from mq9.protocol.options import is_task_id
from mq9.protocol.replies import success
from mq9.protocol.requests import Count, bounded, check_utf8, decode, parse_fence


class TaskHistoryRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of TASK.HISTORY. With `append` it writes, and otherwise it reads."""

    fence: str
    after: int | None = None
    enter: bool | None = None
    append: msgspec.Raw = msgspec.Raw()
    key: str | None = None
    if_busy: Literal["wait", "interrupt", "refuse"] | None = None
    of_task: str | None = None
    drop: list[Count] | None = None


_decoder: Final = msgspec.json.Decoder(TaskHistoryRequest)


def handle(request: Request) -> None:
    """Reply: `{error, session?, entries?, summary?, next?, waits?, unsupported?}`."""
    mailbox, partition, task_id = request.mailbox(), request.partition, id_in(request.argument)
    body = decode(_decoder, request.payload)
    partition.tasks.check_fence(mailbox, task_id, parse_fence(body.fence))
    task = partition.tasks.get(mailbox, task_id)
    is_sealed = _is_sealed_turn(partition, mailbox, task)
    if is_sealed is None:
        request.respond(success())  # The task is not part of a conversation.
        return
    if not partition.tasks.sessions.may_copy(mailbox, task):
        raise error(
            "FORBIDDEN", reason="the caller of the task has lost its grant for the conversation"
        )
    if body.of_task or body.drop:
        if not is_sealed:
            raise error("INVALID_REQUEST", reason="of_task and drop are only for sealed tasks")
        if body.of_task and not is_task_id(body.of_task.encode()):
            raise error("INVALID_REQUEST", reason="of_task must be the id of a task")
        if len(body.drop or ()) > STEP_PAGE_MAX:
            raise error("INVALID_REQUEST", reason=f"drop may have {STEP_PAGE_MAX} ids")
    if body.append:
        _append(request, body, mailbox, task, is_sealed=is_sealed)
    else:
        _read(request, body, mailbox, task, is_sealed=is_sealed)


def _is_sealed_turn(partition: Partition, mailbox: Mailbox, task: Task) -> bool | None:
    """Return whether the task is a sealed turn or a plain one; None if it is not a turn at all.

    A plain task is a turn only if it has a context, which proves that its caller may read the
    session.
    """
    if not task.record.opening.session or task.record.cleanup_of:
        return None
    for is_sealed in (False, True):
        if partition.tasks.turns.has(mailbox, task, is_sealed=is_sealed):
            return is_sealed
    first = partition.tasks.inputs.find(mailbox, task)
    header = first.message.header if first is not None else b""
    if headers.is_sealed(header):
        return True
    return False if headers.context_in(header) else None


def _is_parallel(partition: Partition, mailbox: Mailbox, task: Task) -> bool:
    """Return whether the caller has said that the task waits for no earlier turn."""
    first = partition.tasks.inputs.find(mailbox, task)
    return first is not None and headers.is_parallel(first.message.header)


def _read(
    request: Request, body: TaskHistoryRequest, mailbox: Mailbox, task: Task, *, is_sealed: bool
) -> None:
    """Reply with entries. With `enter`, a turn that must wait for earlier ones gets `waits`."""
    partition, session = request.partition, task.record.opening.session
    after = bounded("after", body.after, 0, 0, 1 << 62)
    with mailbox.backend.commit.atomic():
        partition.tasks.turns.add_late(mailbox, task, is_sealed=is_sealed)
    task = partition.tasks.get_open(mailbox, task.id)
    may_wait = body.enter and not _is_parallel(partition, mailbox, task)
    if may_wait and not partition.tasks.turns.enter(mailbox, task, is_sealed=is_sealed):
        mailbox.backend.commit.then(request.finish, success(session=session.decode(), waits=True))
        return
    if partition.transfers.is_remote(session):
        age_ms = max(partition.clock.wall_ms() - task.record.created_ms, 0)
        call = RemoteHistory(mailbox.address, is_sealed, after, age_ms, tuple(body.drop or ()))
        _ask_peer(request, session, call, request.respond)
        return
    wanted = HistoryRequest(
        session,
        mailbox.address,
        is_sealed,
        after,
        submitted_ms=task.record.created_ms,
        actor=request.actor,
        names_tasks=is_sealed,
        drop=tuple(body.drop or ()),
    )
    partition.entries.read(mailbox, wanted, request.finish)


def _append(
    request: Request, body: TaskHistoryRequest, mailbox: Mailbox, task: Task, *, is_sealed: bool
) -> None:
    """Apply the content policy to an entry, and send it to the session as a transfer."""
    partition, value = request.partition, bytes(body.append)
    check_utf8(value, "an entry")
    link = link_of_snapshot(request, mailbox, task.id, value)
    if link is None:
        tags = screen_value(request, mailbox, "entry", value)
    else:
        tags = screen_task(request, mailbox, lambda screening: screening.add_object("entry", link))
    mark_task(request, mailbox, task.id, tags)
    entry = NewEntry(
        value,
        body.key or "",
        is_sealed,
        reference=headers.object_in(request.header),
        link=link,
        task=body.of_task.encode() if body.of_task else task.id,
    )
    ticket = request.guard_ticket = request.guard_ticket or GuardTicket()
    if partition.transfers.is_remote(task.record.opening.session):
        _append_at_peer(request, body, task, entry, ticket)
        return
    transfer = partition.entries.admit(mailbox, task.record.opening, entry, ticket)

    def change(done: Done) -> None:
        partition.tasks.check_fence(mailbox, task.id, parse_fence(body.fence))
        partition.entries.stage(mailbox, transfer, done)
        if body.if_busy:
            partition.tasks.turns.set_policy(mailbox, task, body.if_busy, is_sealed=is_sealed)

    request_id = request.request_id()

    def on_checked(failure: Mq9Error | None) -> None:
        if failure is None:
            finish = partial(request.finish, reply=success(session=transfer.address.decode()))
            partition.sends.commit_with(mailbox, (), request_id, change, finish)
        elif failure.code == "MAILBOX_NOT_FOUND":
            request.finish(None)  # The conversation has ended with its session.
        else:
            request.finish(failure)

    if request_id and partition.writer.ids.find(mailbox, request_id) is not None:
        # A repeated request stores nothing, so it needs no capacity in the session.
        on_checked(None)
        return
    partition.transfers.check(
        mailbox, (transfer.address,), on_checked, account=transfer.account, is_accepted=True
    )


def _append_at_peer(
    request: Request, body: TaskHistoryRequest, task: Task, entry: NewEntry, ticket: GuardTicket
) -> None:
    """Send an entry to a session in another cluster, with its content in place of a reference."""
    partition, mailbox = request.partition, request.mailbox()
    if entry.link is not None:
        if entry.link.size > PAYLOAD_BYTES_HARD_MAX:
            raise error("PAYLOAD_TOO_LARGE", size=entry.link.size, limit=PAYLOAD_BYTES_HARD_MAX)
        content = partition.mailboxes.large_objects.content(mailbox.backend, entry.link)
        entry = entry._replace(value=content, link=None)
    transfer = partition.entries.admit(mailbox, task.record.opening, entry, ticket)

    def on_stored(reply: bytes) -> None:
        partition.check_open()
        current = request.mailbox()
        with current.backend.commit.atomic():
            if body.if_busy:
                turns = partition.tasks.turns
                turns.set_policy(current, task, body.if_busy, is_sealed=entry.is_sealed)
            current.backend.commit.then(request.finish, reply)

    call = RemoteHistory(
        mailbox.address,
        entry.is_sealed,
        entry=entry.value,
        key=entry.key,
        task=entry.task,
        request_id=request.request_id(),
    )
    _ask_peer(request, transfer.address, call, on_stored)


def _ask_peer(
    request: Request, session: bytes, call: RemoteHistory, then: Callable[[bytes], None]
) -> None:
    """Call `then` with the reply of the session's cluster, or end the request."""

    def on_reply(failure: Mq9Error | None, reply: bytes) -> None:
        if failure is None:
            try:
                then(reply)
            except Mq9Error as raised:
                request.fail(raised)
        elif failure.code == "MAILBOX_NOT_FOUND":
            request.finish(None)  # The conversation has ended with its session.
        elif call.is_sealed and not call.entry and isinstance(failure, RequestError):
            # A sealed task is a turn without asking for it, so it runs without the entries.
            request.respond(success(unsupported=True))
        else:
            request.fail(failure)

    relatives = request.partition.transfers.relatives
    assert relatives is not None
    relatives.use_history(session, request.account.name, msgspec.msgpack.encode(call), on_reply)
