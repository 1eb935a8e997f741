"""Requests that store several messages, or a message and another change, in one commit.

    SEND with mq9-task or mq9-session      the message, the task, its task group, and the copy for the session
    ACK and TASK.UPDATE with `sends`       the change, and the messages that it sends

First the other mailboxes are checked, which can take a request to other brokers. Then one atomic block stages everything.
A message with mq9-context gets its context (context.py) before these steps.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker_node.base.callbacks import Done
from broker_node.mailbox.context.context import Contexts
from broker_node.mailbox.context.excerpts import only_permitted
from broker_node.mailbox.context.session_turns import SessionTurns, Turn, TurnKey
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.tasks.labels import holder_of
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.overdraft import check_task_room
from broker_node.mailbox.tasks.task_options import inherit
from broker_node.mailbox.tasks.task_rights import is_by_grant
from broker_node.mailbox.tasks.task_store import Task
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.admission import (
    BROKER,
    SESSION_COPY,
    TASK_SESSION,
    NewMessage,
    Offer,
    admit,
    copy_for_session,
    stored_options,
)
from broker_node.mailbox.writing.delay_queue import delay_fields
from broker_node.mailbox.writing.opened_tasks import remembered_task
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import DELAYED_ID, MessageWriter, SendDone
from broker_node.storage.layout import TIERS
from broker_node.storage.object_rows import Link, message_link_key
from mq9.errors import Mq9Error, NotLoaded, UnavailableError, error
from mq9.features import CONVERSATIONS, TASK_LABELS
from mq9.protocol.address import new_secret
from mq9.protocol.broker_headers import SCHEDULE_LINES
from mq9.protocol.headers import (
    context_in,
    header_dict,
    is_sealed,
    task_in,
    with_context,
    with_lines,
    with_task,
    without,
    without_lines,
)
from mq9.protocol.options import NEW_TASK, SendOptions, Trait, has_only_trait
from mq9.protocol.priority import NORMAL
from mq9.protocol.task_states import TaskState

is_simple_task: Final = has_only_trait(Trait.SIMPLE_TASK)  # what `Sends.open_task` can handle

# Called with an error, or with the fields of the reply.
ReplyDone = Callable[[Mq9Error | None, dict[str, object]], None]
# The same with the complete reply.
TaskDone = Callable[[Mq9Error | None, bytes], None]


@dataclass(slots=True, eq=False)
class _Send:
    """A SEND on its way to the commit."""

    mailbox: Mailbox
    message: NewMessage
    done: ReplyDone
    context: bytes = b""  # JSON
    refusal: str = ""  # why the task of a task group gets no message
    signal: Signal | None = None  # for a new task

    @property
    def turn_key(self) -> TurnKey:
        return self.message.options.session, self.message.account


class Sends:
    """Stores the messages of one partition that belong together with other changes."""

    def __init__(
        self, writer: MessageWriter, transfers: Transfers, tasks: Tasks, contexts: Contexts
    ) -> None:
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._transfers = transfers
        self._tasks = tasks
        self._contexts = contexts
        self._turns = SessionTurns(
            self._mailboxes.timers, self._mailboxes.clock, contexts.histories.waiting
        )

    def close(self) -> None:
        """Reject the messages that wait for their turn."""
        self._turns.close()

    # --- SEND -----------------------------------------------------------------------------------------------------

    def send(
        self,
        mailbox: Mailbox,
        message: NewMessage,
        done: ReplyDone,
        *,
        signal: Signal | None = None,
    ) -> None:
        """Store a message that belongs to a task or a session. Raises LIMIT_EXCEEDED if too many wait for a context."""
        options = message.options
        if options.delay_ms:
            message = replace(message, header=without_delay(message.header))
        send = _Send(mailbox, message, done, signal=signal)
        if not options.session:
            self._store(send, None)
        elif options.context_bytes or send.turn_key in self._turns:
            size = len(message.header) + len(message.payload) + options.context_bytes
            account = message.account or mailbox.definition.account
            turn = Turn(
                self._bound(partial(self._on_turn, send)), partial(self._store, send), account, size
            )
            self._turns.add(send.turn_key, turn)
        else:
            self._check_session(send, partial(self._store, send))

    def reply_if_taken(self, mailbox: Mailbox, idempotency_id: bytes, done: ReplyDone) -> bool:
        """If a task has this id, reply as to a duplicate, and return True. Raises UNAVAILABLE while this is not known."""
        if self._mailboxes.owner.feature_level < TASK_LABELS:
            return False
        self._tasks.backfill.require(mailbox)
        holder = holder_of(mailbox, idempotency_id, self._mailboxes.clock.wall_ms())
        if holder is None:
            return False
        task = self._tasks.store.find(mailbox, holder.task)
        generation = task.head.generation if task is not None else 0
        fields = {
            **delay_fields(holder.first_id),
            "duplicate": True,
            "task": holder.task.decode(),
            "generation": generation,
        }
        self._mailboxes.counters.duplicates += 1
        mailbox.backend.commit.then(self._bound(done), fields)
        return True

    def _check_session(self, send: _Send, done: Done) -> None:
        message = send.message
        is_for_open_task = message.options.task not in (b"", NEW_TASK)
        sessions = (message.options.session,)
        self._transfers.check(
            send.mailbox, sessions, done, account=message.account, is_accepted=is_for_open_task
        )

    def open_task(self, mailbox: Mailbox, message: NewMessage, done: TaskDone) -> bool:
        """A faster `send` for a message that only opens a task. False: it has other options, or is a duplicate.

        Raises an error before any change if the mailbox has no room.
        """
        writer, options, idempotency_id = (
            self._writer,
            message.options,
            message.options.idempotency_id,
        )
        if options.task != NEW_TASK or not is_simple_task(options):
            return False
        if idempotency_id and writer.ids.find(mailbox, idempotency_id) is not None:
            return False
        task = new_secret()
        header = with_task(message.header, task)
        writer.check_room(mailbox, len(header) + len(message.payload))
        now_ms = self._mailboxes.clock.wall_ms()
        with mailbox.backend.commit.atomic():
            stored = writer.stage(mailbox, replace(message, header=header), now_ms)
            msg_id = mailbox.last_id
            if mailbox.waiters.windows and options.tier == NORMAL:
                mailbox.staged.openings[msg_id] = stored
                # before `then`, so that the loop serves the windows before it commits
                writer.fetcher.wake(mailbox)
            if idempotency_id:
                writer.ids.stage(
                    mailbox, idempotency_id, msg_id, now_ms + writer.task_dedup_window_ms
                )
            mailbox.after_commit(self._on_opened, mailbox, msg_id, task, done)
            opening = TaskOpening(
                task,
                start_within_ms=options.start_within_ms,
                author=message.author,
                choice=message.choice,
            )
            self._tasks.open_new(mailbox, opening, options, msg_id)
        return True

    def _on_opened(
        self, failure: Mq9Error | None, mailbox: Mailbox, msg_id: int, task: bytes, done: TaskDone
    ) -> None:
        mailbox.staged.openings.pop(msg_id, None)
        self._writer.on_committed(failure, mailbox, b"", msg_id, None)
        self._mailboxes.counters.sends += failure is None
        done(failure, b'{"error":"","task":"%b","generation":1,"msg_id":%d}' % (task, msg_id))

    def reject_member(
        self, mailbox: Mailbox, options: SendOptions, reason: str, done: ReplyDone
    ) -> None:
        """A message for a task group may not be stored. A rejected task takes its place, so that the group can end."""
        place = SendOptions(
            task=NEW_TASK, task_group=options.task_group, task_index=options.task_index
        )
        empty = admit(
            self._mailboxes, Offer(BROKER, mailbox, mailbox.address, b"", b"", b"", options=place)
        )
        self._store(_Send(mailbox, empty, done, refusal=reason), None)

    def _bound(self, step: Callable[..., None]) -> Callable[..., None]:
        """A later step of the request that is being processed, for the audit log."""
        return step if self._mailboxes.audit is None else self._mailboxes.audit.bind(step)

    def _on_turn(self, send: _Send) -> None:
        """The earlier messages of this user for the session are staged. Select the context, unless the message is a duplicate."""
        options = send.message.options
        try:
            self._find_again(send)
            if self._reply_if_duplicate(send):
                self._turns.end(send.turn_key)
            elif options.context_bytes:
                on_context = self._bound(partial(self._on_context, send))
                self._contexts.select(send.mailbox, send.message, on_context)
            else:
                self._on_context(send, None, b"")
        except Mq9Error as failure:
            self._end_turn(send, failure)

    def _on_context(self, send: _Send, failure: Mq9Error | None, context: bytes) -> None:
        check = (
            self._mailboxes.access.other_line(send.message.options.session, send.mailbox.address)
            if context
            else None
        )
        send.context = context if check is None else only_permitted(context, check.permits)
        if failure is None and not self._transfers.is_closed:
            self._check_session(send, partial(self._end_turn, send))
        else:
            self._end_turn(send, failure)

    def _end_turn(self, send: _Send, failure: Mq9Error | None) -> None:
        if self._transfers.is_closed:
            return  # `close` rejects the message
        if isinstance(failure, UnavailableError):
            self._turns.reject(send.turn_key, failure)
        else:
            self._turns.end(send.turn_key)
            self._store(send, failure)

    def _find_again(self, send: _Send) -> None:
        """While the request waited, its mailbox may have been removed, or dropped from memory."""
        if self._transfers.is_closed:
            raise error("UNAVAILABLE", reason="the mailbox is moving to another broker")
        mailbox = self._mailboxes.lookup(send.mailbox.address)
        if mailbox is None or mailbox.id != send.mailbox.id:
            raise error("MAILBOX_NOT_FOUND", name=send.mailbox.name)
        send.mailbox = mailbox

    def _store(self, send: _Send, failure: Mq9Error | None) -> None:
        fields: dict[str, object] = {}
        if failure is not None:
            send.done(failure, fields)
            return
        options, on_stored = send.message.options, partial(self._on_stored, send, fields)
        try:
            if options.session:
                self._find_again(send)
            if not self._reply_if_duplicate(send):
                with send.mailbox.backend.commit.atomic():
                    self._stage(send, on_stored, fields)
        except Mq9Error as raised:
            send.done(raised, fields)

    def _reply_if_duplicate(self, send: _Send) -> bool:
        """Raises an error if a task group does not accept the message."""
        mailbox, options = send.mailbox, send.message.options
        if not options.task_group:
            if not options.idempotency_id:
                return False
            return self._tasks.delays.reply_if_duplicate(
                mailbox, options.idempotency_id, partial(self._on_stored, send, {})
            )
        member = self._tasks.groups.find_member(mailbox, options.task_group, options.task_index)
        if member is not None:
            self._mailboxes.counters.duplicates += 1
            mailbox.backend.commit.then(
                partial(self._on_stored, send, {"task": member.task.decode()}), member.msg_id, True
            )
        return member is not None

    def _on_stored(
        self,
        send: _Send,
        fields: dict[str, object],
        failure: Mq9Error | None,
        msg_id: int,
        duplicate: bool,
    ) -> None:
        fields.update(delay_fields(msg_id))
        if duplicate and failure is None:
            named = (
                str(fields.get("task", "")).encode()
                if send.message.options.task == NEW_TASK
                else send.message.options.task
            )
            task_id = named or self._task_of(send.mailbox, send.message.options.tier, msg_id)
            head = self._tasks.store.read_head(send.mailbox, task_id) if task_id else None
            fields["duplicate"] = True
            # also if it is evicted or deleted
            if head is not None or (task_id and send.message.options.task == NEW_TASK):
                fields.update(
                    task=task_id.decode(), generation=head.generation if head is not None else 0
                )
            elif send.message.options.task == NEW_TASK and msg_id > 0:
                failure = error(
                    "INVALID_HEADER",
                    name="mq9-msg-id",
                    reason="a message without a task has this id",
                )
        send.done(failure, fields)

    def _stage(self, send: _Send, on_stored: SendDone, fields: dict[str, object]) -> None:
        mailbox, options, message = send.mailbox, send.message.options, send.message
        is_new = options.task == NEW_TASK
        task_id = new_secret() if is_new else options.task
        task = (
            self._tasks.check_message(mailbox, task_id, message) if task_id and not is_new else None
        )
        if task is not None:
            options, header = inherit(
                self._tasks.inputs.options_of(mailbox, task), options, message.header
            )
            message = replace(message, header=header, options=options)
        header, session = message.header, options.session
        if send.context:  # the copy for the session has none
            header = with_context(header, send.context)
        if task_id:
            header = with_task(header, task_id)
        msg_id = self._stage_message(send, replace(message, header=header), task, on_stored)
        if not msg_id:
            return  # the same message with the same key exists
        lines = b"mq9-original-id: %d\r\n" % msg_id if msg_id > 0 else b""
        lines += OF_TASK_LINE % task_id if task_id else b""
        if session:
            copy = admit(
                self._mailboxes, copy_for_session(SESSION_COPY, mailbox, message, session, lines)
            ).transfer()
            self._transfers.stage(mailbox, self._transfers.hold(mailbox, copy))
        if (
            task is not None
            and task.head.opening.session not in (b"", session)
            and self._tasks.sessions.may_copy(mailbox, task)
        ):
            opening = task.head.opening
            offer = copy_for_session(TASK_SESSION, mailbox, message, opening.session, lines)
            self._transfers.stage_later(replace(offer, author=opening.author))
        if task is not None:
            generation = self._tasks.add_message(
                mailbox, task, options.tier, msg_id, if_generation=options.if_generation
            )
            fields.update(task=task_id.decode(), generation=generation)
        elif is_new:
            fields.update(self._open(send, task_id, msg_id))
            self._queue_turn(send, task_id)

    def _open(self, send: _Send, task_id: bytes, msg_id: int) -> dict[str, object]:
        """Open the task of a staged message. Returns fields of the reply."""
        mailbox, options, message = send.mailbox, send.message.options, send.message
        has_grant = is_by_grant(self._mailboxes.access, message.author, mailbox)
        opening = TaskOpening(
            task_id,
            session=options.session,
            alternatives=options.alternatives,
            start_within_ms=options.start_within_ms,
            author=message.author,
            is_by_grant=has_grant,
            choice=message.choice,
        )
        if options.task_group:
            generation = self._tasks.open_member(mailbox, opening, options, msg_id, send.refusal)
        else:
            generation = self._tasks.open(mailbox, opening, options, msg_id)
        if message.files:
            links = [self._mailboxes.large_objects.hold(mailbox, each) for each in message.files]
            self._tasks.add_files(mailbox, task_id, tuple(links))
        fields: dict[str, object] = {"task": task_id.decode(), "generation": generation}
        if send.signal is not None:
            fields["signal"] = self._tasks.signals.add(
                mailbox, self._tasks.get(mailbox, task_id), send.signal
            )
            self._mailboxes.counters.signals += 1
        if send.refusal:
            fields.update(state=TaskState.REJECTED, reason=send.refusal)
        return fields

    def _queue_turn(self, send: _Send, task_id: bytes) -> None:
        if not send.message.options.session or send.message.options.delay_ms:
            return
        has_seal = is_sealed(send.message.header)
        if (send.context or has_seal) and self._mailboxes.owner.feature_level >= CONVERSATIONS:
            self._tasks.turns.add(
                send.mailbox, self._tasks.get(send.mailbox, task_id), is_sealed=has_seal
            )

    def _stage_message(
        self, send: _Send, message: NewMessage, task: Task | None, on_stored: SendDone
    ) -> int:
        """`task`: the open one that gets the message. Returns the msg_id for `Tasks.open`; 0 if nothing is stored."""
        mailbox, options, header = send.mailbox, message.options, message.header
        if options.task_group:  # to make room, the broker can delete a group that has expired
            self._writer.check_room(mailbox, len(header) + len(message.payload))
            self._tasks.groups.get(mailbox, options.task_group)
        if send.refusal:
            mailbox.backend.commit.then(on_stored, DELAYED_ID, False)
            return DELAYED_ID
        if task is not None:
            check_task_room(self._writer, mailbox, task, len(header) + len(message.payload))
        return self.stage(mailbox, message, on_stored, has_room=task is not None)

    def stage(
        self, mailbox: Mailbox, message: NewMessage, done: SendDone, *, has_room: bool = False
    ) -> int:
        """Stage a message with its object, in an atomic block. Returns its msg_id or negative delay id; 0: a duplicate."""
        options = message.options
        if options.reference:
            if options.idempotency_id and self._tasks.delays.reply_if_duplicate(
                mailbox, options.idempotency_id, done
            ):
                return 0
            current = (
                self._writer.current_for_key(mailbox, options.key)
                if options.key and not options.delay_ms
                else None
            )
            if not has_room:  # first, because it can delete an expired upload
                self._writer.check_room(
                    mailbox, len(message.header) + len(message.payload), current
                )
            self._check_upload(mailbox, message.link)
        if options.delay_ms:
            msg_id = self._tasks.delays.send(mailbox, message, done)
        else:
            last_id = mailbox.last_id
            store = self._writer.accept if has_room else self._writer.send
            store(mailbox, message, done)
            msg_id = mailbox.last_id if mailbox.last_id != last_id else 0
        if msg_id and message.link is not None:
            self._mailboxes.large_objects.attach(
                mailbox, message_link_key(mailbox.id, msg_id), message.link
            )
        return msg_id

    def _check_upload(self, mailbox: Mailbox, link: Link | None) -> None:
        """While the request waited, its object may have got another owner, or more parts."""
        if link is None:
            raise error("OBJECT_NOT_FOUND", reason="it belongs to an earlier message with this id")
        self._mailboxes.large_objects.find_upload(mailbox, link.digest, link.parts)

    def _task_of(self, mailbox: Mailbox, tier: int, msg_id: int) -> bytes:
        """The task that a stored message belongs to, or empty."""
        if msg_id < 0:
            delay = self._tasks.delays.lookup(mailbox, -msg_id)
            return delay.task if delay is not None else b""
        try:
            message = self._writer.fetcher.reader.read(
                mailbox, tier, msg_id, self._writer.mailboxes.clock.wall_ms()
            )
        except NotLoaded:  # messages of tasks are never archived
            return b""
        return task_in(message.header) if message is not None else remembered_task(mailbox, msg_id)

    # --- ACK and TASK.UPDATE --------------------------------------------------------------------------------------

    def keep_headers(
        self, mailbox: Mailbox, msg_id: int, sends: tuple[Transfer, ...], *, allows_new: bool
    ) -> tuple[Transfer, ...]:
        """If an ACK returns this dead letter unchanged to its origin, it keeps its context, and the headers of a run.

        Raises INVALID_REQUEST for that of a clean-up task: as an ordinary task, it would repeat the work that it should undo.
        Without `allows_new`, the same for a task with steps or subtasks.
        """
        now_ms = self._mailboxes.clock.wall_ms()
        tiers = range(TIERS if 0 < msg_id <= mailbox.visible_id else 0)
        letter = next(
            filter(
                None,
                (self._writer.fetcher.reader.read(mailbox, tier, msg_id, now_ms) for tier in tiers),
            ),
            None,
        )
        if letter is None:
            return sends
        headers = header_dict(letter.header)
        origin = headers.get("mq9-dead-letter-from", "").encode()
        is_returned = any(
            (each.address, each.payload) == (origin, letter.payload) for each in sends
        )
        task = headers.get("mq9-dead-letter-task", "")
        if is_returned and "mq9-cleanup" in headers:
            raise error(
                "INVALID_REQUEST",
                reason=f"the dead letter belongs to compensation task {task}; retry this task instead",
            )
        if is_returned and "mq9-dead-letter-resume" in headers and not allows_new:
            reason = f"a new task would repeat the finished steps of {task}; retry this task instead, or set allow_new"
            raise error("INVALID_REQUEST", reason=reason)
        context, lines = (
            context_in(letter.header),
            b"".join([line[2:] + b"\r\n" for line in SCHEDULE_LINES.findall(letter.header)]),
        )
        if not (context or lines):
            return sends
        same = origin, letter.payload, stored_options(letter.header).session
        for index, each in enumerate(sends):
            if (each.address, each.payload, stored_options(each.header).session) == same:
                header = (
                    with_lines(without_lines(each.header, SCHEDULE_LINES), lines)
                    if lines
                    else each.header
                )
                returned = replace(
                    each, header=with_context(header, context) if context else header
                )
                return (*sends[:index], returned, *sends[index + 1 :])
        return sends

    def commit_with(
        self,
        mailbox: Mailbox,
        sends: tuple[Transfer, ...],
        request_id: bytes,
        change: Callable[[Done], None],
        done: Done,
        *,
        is_accepted: bool = False,
    ) -> None:
        """Commit a change and the messages that it sends together.

        `change` stages the change, or raises an error. A request with a known `request_id` succeeds without an effect.
        `is_accepted`: an open task sends the messages, so they may use the overdraft.
        """
        if sends:
            run = partial(self._commit_with, mailbox, sends, request_id, change, done)
            addresses = dict.fromkeys(each.address for each in sends)
            self._transfers.check(
                mailbox, addresses, run, account=sends[0].account, is_accepted=is_accepted
            )
        else:
            self._commit_with(mailbox, sends, request_id, change, done, None)

    def _commit_with(
        self,
        mailbox: Mailbox,
        sends: tuple[Transfer, ...],
        request_id: bytes,
        change: Callable[[Done], None],
        done: Done,
        failure: Mq9Error | None,
    ) -> None:
        if failure is not None:
            done(failure)
            return
        if request_id and self._writer.reply_if_duplicate(
            mailbox, request_id, lambda failed, *_: done(failed)
        ):
            return
        try:
            with mailbox.backend.commit.atomic():
                change(done)
                for transfer in (
                    [self._transfers.hold(mailbox, each) for each in sends] if sends else ()
                ):
                    self._transfers.stage(mailbox, transfer)
                if request_id:
                    until_ms = self._writer.mailboxes.clock.wall_ms() + self._writer.dedup_window_ms
                    self._writer.ids.stage(mailbox, request_id, 0, until_ms)
        except Mq9Error as raised:
            done(raised)


def without_delay(block: bytes) -> bytes:
    """The header block for a delayed task. A stored block with a task or a session and mq9-delay could not be sent again."""
    return without(block, "mq9-delay")
