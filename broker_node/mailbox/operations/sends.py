"""Requests that store several messages, or a message and another change, in one commit.

    SEND with mq9-task or mq9-session    the message, its task and task group, the session's copy
    ACK and TASK.UPDATE with `sends`     the change, and the messages that it sends

Such a request first checks the other mailboxes, which can take requests to other brokers. Then one
atomic block stages everything, so either all of its effects are stored or none.

A message with mq9-context gets its context (context.py) before these steps. The context must
reflect the user's earlier messages for the session, so the message waits for its *turn*
(session_turns.py), and later messages of that user for the session queue behind it:

    send -> _on_turn -> _on_context -> _check_session -> _end_turn -> _store -> _stage

A message that needs no turn goes straight to `_check_session`. Every way ends in `_store`, also
after a failure, because a failure does not count for a message that was stored before.

While a request waits, its mailbox can be removed and the partition can close. The later steps
therefore look up the mailbox again.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Final

from msgspec.structs import replace

from broker_node.access.rules.principal import Author
from broker_node.base.callbacks import Done
from broker_node.mailbox.context.context import Contexts
from broker_node.mailbox.context.screening import screen_context
from broker_node.mailbox.context.session_turns import SessionTurns, Turn, TurnKey
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
from broker_node.mailbox.state.approvals import CLAIM_HEADER, AnswerRecord
from broker_node.mailbox.state.task_options import inherit
from broker_node.mailbox.state.task_record import Task
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.tasks.input_checks import refusal_of_reuse
from broker_node.mailbox.tasks.labels import holder_of, identity_of
from broker_node.mailbox.tasks.late_answers import explained
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.tasks.overdraft import check_task_capacity
from broker_node.mailbox.tasks.reviews import held_task_of
from broker_node.mailbox.tasks.task_rights import is_by_grant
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
from broker_node.storage.object_rows import ObjectLink, message_link_key
from mq9.errors import Mq9Error, NotLoaded, UnavailableError, error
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
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import NEW_TASK, SendOptions, Trait, has_only_trait
from mq9.protocol.priority import NORMAL
from mq9.protocol.task_states import TaskState

is_simple_task: Final = has_only_trait(Trait.SIMPLE_TASK)  # what `AtomicSends.open_task` can handle

# Called with an error, or with the fields of the reply.
ReplyDone = Callable[[Mq9Error | None, dict[str, object]], None]
# Called with the fields of the future reply, in the atomic block that stages a message.
OnStaged = Callable[[dict[str, object]], None]
# Called with an error, or with the encoded reply.
TaskDone = Callable[[Mq9Error | None, bytes], None]
# Stages the change of a request. It can return a last step, which follows the request's messages.
Change = Callable[[Done], Callable[[], None] | None]


@dataclass(slots=True, eq=False)
class _Send:
    """A SEND on its way to the commit."""

    mailbox: Mailbox
    message: NewMessage
    done: ReplyDone
    context: bytes = b""  # the selected context, as JSON
    refusal: str = ""  # if set, a member of a task group is rejected for this reason
    signal: Signal | None = None  # for a new task
    on_staged: OnStaged | None = None
    sender: Author | None = None  # the client, to whom the approvers of a question are compared
    asked_at: int | None = None  # for a TASK.ANSWER: the question that its client means
    msg_id: int = 0  # once the message is staged

    @property
    def turn_key(self) -> TurnKey:
        """The queue in which the message waits for its turn: one for each session and user."""
        return self.message.options.session, self.message.account


class AtomicSends:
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

    # --- SEND -------------------------------------------------------------------------------------

    def send(
        self,
        mailbox: Mailbox,
        message: NewMessage,
        done: ReplyDone,
        *,
        signal: Signal | None = None,
        on_staged: OnStaged | None = None,
    ) -> None:
        """Store a message that belongs to a task or a session.

        `done` gets LIMIT_EXCEEDED if too many messages wait for a context.
        """
        options = message.options
        if options.delay_ms:
            message = replace(message, header=without_delay(message.header))
        send = _Send(
            mailbox, message, done, signal=signal, on_staged=on_staged, sender=message.author
        )
        if not options.session and message.letter is None:
            self._store(send, None)
        elif options.context_bytes or send.turn_key in self._turns:
            size = len(message.header) + len(message.payload) + options.context_bytes
            account = message.account or mailbox.definition.account
            on_turn = self._with_audit(partial(self._on_turn, send))
            turn = Turn(on_turn, partial(self._store, send), account, size)
            try:
                self._turns.add(send.turn_key, turn)
            except Mq9Error as failure:
                self._store(send, failure)
        else:
            self._check_session(send, partial(self._store, send))

    def answer(
        self,
        mailbox: Mailbox,
        message: NewMessage,
        sender: Author | None,
        done: ReplyDone,
        on_staged: OnStaged,
        asked_at: int | None,
    ) -> None:
        """Store the message of a TASK.ANSWER, whose author can be another user than its sender."""
        send = _Send(mailbox, message, done, on_staged=on_staged, sender=sender, asked_at=asked_at)
        self._store(send, None)

    def reply_if_taken(self, mailbox: Mailbox, options: SendOptions, done: ReplyDone) -> bool:
        """If a task has the idempotency id of a SEND, reply to that SEND, and return True.

        The SEND is a duplicate, or gets MSG_ID_REUSED if it has another input.

        Raises UNAVAILABLE while the tasks of the mailbox are still being indexed.
        """
        self._tasks.backfill.require(mailbox)
        holder = holder_of(mailbox, options.idempotency_id, self._mailboxes.clock.wall_ms())
        if holder is None:
            return False
        if (refusal := refusal_of_reuse(holder, options)) is not None:
            # The error names the first task, which a crash could undo until its commit returns.
            mailbox.backend.commit.then(
                self._with_audit(lambda failure: done(failure or refusal, {}))
            )
            return True
        task = self._tasks.store.find(mailbox, holder.task)
        generation = task.record.generation if task is not None else 0
        fields = {
            **delay_fields(holder.first_id),
            "duplicate": True,
            "task": holder.task.decode(),
            "generation": generation,
        }
        if task is not None and task.record.quarantine:
            fields["quarantined"] = True
        self._mailboxes.counters.duplicates += 1
        mailbox.backend.commit.then(self._with_audit(done), fields)
        return True

    def _check_session(self, send: _Send, done: Done) -> None:
        """Check that the session and the quarantine can take their copies, and call `done`."""
        message = send.message
        is_for_open_task = message.options.task not in (b"", NEW_TASK)
        quarantine = b"" if message.letter is None else message.letter.address
        addresses = filter(None, (message.options.session, quarantine))
        self._transfers.check(
            send.mailbox, addresses, done, account=message.account, is_accepted=is_for_open_task
        )

    def open_task(self, mailbox: Mailbox, message: NewMessage, done: TaskDone) -> bool:
        """Store a message that only opens a task, without the general steps of `send`.

        Returns False if the message has other options or is a duplicate, and so needs `send`.
        Raises an error before any change if the mailbox has no capacity.
        """
        writer, options = self._writer, message.options
        idempotency_id = options.idempotency_id
        if options.task != NEW_TASK or not is_simple_task(options):
            return False
        if idempotency_id and writer.ids.find(mailbox, idempotency_id) is not None:
            return False
        task = new_secret()
        header = with_task(message.header, task)
        writer.check_capacity(mailbox, len(header) + len(message.payload))
        now_ms = self._mailboxes.clock.wall_ms()
        with mailbox.backend.commit.atomic():
            stored = writer.stage(mailbox, replace(message, header=header), now_ms)
            msg_id = mailbox.last_id
            if mailbox.waiters.windows and options.tier == NORMAL:
                # A window can get the task in the commit that stores it (staged_tasks.py). Waking
                # precedes `after_commit`, so that the loop serves the windows before it commits.
                mailbox.staged.openings[msg_id] = stored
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
        if failure is None:
            self._mailboxes.counters.sends += 1
        done(failure, b'{"error":"","task":"%b","generation":1,"msg_id":%d}' % (task, msg_id))

    def reject_member(
        self, mailbox: Mailbox, options: SendOptions, reason: str, done: ReplyDone
    ) -> None:
        """Open a rejected task in place of a refused member, so that its task group can end."""
        place = SendOptions(
            task=NEW_TASK, task_group=options.task_group, task_index=options.task_index
        )
        empty = admit(
            self._mailboxes, Offer(BROKER, mailbox, mailbox.address, b"", b"", b"", options=place)
        )
        self._store(_Send(mailbox, empty, done, refusal=reason), None)

    def _with_audit(self, step: Callable[..., None]) -> Callable[..., None]:
        """Bind a later step to the current request, so that the audit log attributes it."""
        return step if self._mailboxes.audit is None else self._mailboxes.audit.bind(step)

    def _on_turn(self, send: _Send) -> None:
        """Select the context, now that the user's earlier messages for the session are staged."""
        options = send.message.options
        try:
            self._find_again(send)
            if self._reply_if_duplicate(send):
                self._turns.end(send.turn_key)
            elif options.context_bytes:
                on_context = self._with_audit(partial(self._on_context, send))
                self._contexts.select(send.mailbox, send.message, on_context)
            else:
                self._on_context(send, None, b"")
        except Mq9Error as failure:
            self._end_turn(send, failure)

    def _on_context(self, send: _Send, failure: Mq9Error | None, context: bytes) -> None:
        """Apply the recipient's content policy to the selected context."""
        if failure is not None:
            self._end_turn(send, failure)
            return
        session, done = send.message.options.session, partial(self._on_screened, send)
        access, address = self._mailboxes.access, send.mailbox.address
        screen_context(access, session, address, context, self._with_audit(done))

    def _on_screened(self, send: _Send, context: bytes | Mq9Error) -> None:
        """Keep the context, and check the session."""
        if isinstance(context, Mq9Error):
            self._end_turn(send, context)
        elif not self._transfers.is_closed:
            send.context = context
            self._check_session(send, partial(self._end_turn, send))

    def _end_turn(self, send: _Send, failure: Mq9Error | None) -> None:
        """Give the turn to the next message, and store this one or report its failure."""
        if self._transfers.is_closed:
            return  # `close` rejects the message.
        if isinstance(failure, UnavailableError):
            self._turns.reject(send.turn_key, failure)
        else:
            self._turns.end(send.turn_key)
            self._store(send, failure)

    def _find_again(self, send: _Send) -> None:
        """Refresh `send.mailbox`, which may have been removed or unloaded during a wait."""
        if self._transfers.is_closed:
            raise error("UNAVAILABLE", reason="the mailbox is moving to another broker")
        mailbox = self._mailboxes.lookup(send.mailbox.address)
        if mailbox is None or mailbox.id != send.mailbox.id:
            raise error("MAILBOX_NOT_FOUND", name=send.mailbox.name)
        send.mailbox = mailbox

    def _store(self, send: _Send, failure: Mq9Error | None) -> None:
        """Stage the SEND in one atomic block, unless it is a duplicate or has failed.

        A duplicate succeeds despite `failure`. It needs nothing from its session, and an error
        would tell the sender that the stored message does not exist.
        """
        fields: dict[str, object] = {}
        try:
            if send.message.options.session or send.message.letter is not None:
                self._find_again(send)
            if self._reply_if_duplicate(send):
                return
            if failure is None:
                with send.mailbox.backend.commit.atomic():
                    self._stage(send, partial(self._on_stored, send, fields), fields)
                    if send.on_staged is not None and send.msg_id:
                        send.on_staged(fields | delay_fields(send.msg_id))
        except Mq9Error as raised:
            failure = failure or raised.with_traceback(None)  # It refers to this frame.
        if failure is not None:
            send.done(failure, fields)

    def _reply_if_duplicate(self, send: _Send) -> bool:
        """If the message was stored before, reply as to a duplicate, and return True.

        A member of a task group is identified by its index, any other message by its idempotency
        id. Raises an error if the task group does not accept the message.
        """
        mailbox, options = send.mailbox, send.message.options
        if not options.task_group:
            if not options.idempotency_id:
                return False
            return self._tasks.delays.reply_if_duplicate(
                mailbox, options.idempotency_id, partial(self._on_stored, send, {})
            )
        member = self._tasks.groups.find_member(mailbox, options.task_group, options.task_index)
        if member is None:
            return False
        self._mailboxes.counters.duplicates += 1
        on_stored = partial(self._on_stored, send, {"task": member.task.decode()})
        mailbox.backend.commit.then(on_stored, member.msg_id, True)
        return True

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
            failure = self._describe_duplicate(send, fields, msg_id)
        send.done(failure, fields)

    def _describe_duplicate(
        self, send: _Send, fields: dict[str, object], msg_id: int
    ) -> Mq9Error | None:
        """Add the task of the original message to the fields of the reply.

        Returns an error if the SEND asks for a new task, but the original message has none, or
        has another input.
        """
        options = send.message.options
        is_new = options.task == NEW_TASK
        # A concurrent SEND can take the id after `reply_if_taken`, while this one waits.
        holder = identity_of(send.mailbox, options.idempotency_id) if is_new else None
        if holder is not None and (refusal := refusal_of_reuse(holder, options)) is not None:
            return refusal
        known_id = str(fields.get("task", "")).encode() if is_new else options.task
        if not known_id and msg_id == DELAYED_ID:  # The task was held for a review.
            identity = holder or identity_of(send.mailbox, options.idempotency_id)
            known_id = b"" if identity is None else identity.task
        task_id = known_id or self._task_of(send.mailbox, options.tier, msg_id)
        record = self._tasks.store.read_record(send.mailbox, task_id) if task_id else None

        fields["duplicate"] = True
        if record is not None:
            fields.update(task=task_id.decode(), generation=record.generation)
            if record.quarantine:
                fields["quarantined"] = True
        elif is_new and task_id:
            # The task is evicted or deleted, but the repeated SEND must still get the same id.
            fields.update(task=task_id.decode(), generation=0)
        elif is_new and msg_id > 0:
            return error(
                "INVALID_HEADER", name="mq9-msg-id", reason="a message without a task has this id"
            )
        return None

    def _receiving_task(self, send: _Send, task_id: bytes) -> Task:
        """Return the open task that takes the message. A late answer learns what came first."""
        mailbox, if_generation = send.mailbox, send.message.options.if_generation
        try:
            return self._tasks.check_message(mailbox, task_id, send.message, send.sender)
        except Mq9Error as failure:
            asked_at = if_generation if if_generation > 0 else send.asked_at
            task = self._tasks.store.find(mailbox, task_id)
            if task is None or asked_at is None:
                raise
            raise explained(failure, mailbox, task, asked_at, send.sender) from None

    def _stage(self, send: _Send, on_stored: SendDone, fields: dict[str, object]) -> None:
        """Stage the message, its copies for sessions, and its task. Adds to the reply's fields."""
        mailbox, options, message = send.mailbox, send.message.options, send.message
        is_new = options.task == NEW_TASK
        task_id = new_secret() if is_new else options.task
        task: Task | None = None  # the open task that gets the message
        sender: AnswerRecord | None = None
        if task_id and not is_new:
            task = self._receiving_task(send, task_id)
            sender = self._tasks.sender_record(message.header, send.sender)
            options, header = inherit(
                self._tasks.inputs.options_of(mailbox, task),
                options,
                without(message.header, CLAIM_HEADER),
            )
            message = replace(message, header=header, options=options)

        # The copies are made from `message`, so they get neither the context nor the sender.
        header, session = message.header, options.session
        if send.context:
            header = with_context(header, send.context)
        if task and sender and task.record.is_answer(options.if_generation):
            header = sender.in_header(header)
        if task_id:
            header = with_task(header, task_id)
        stored = replace(message, header=header)
        msg_id = send.msg_id = self._stage_message(send, stored, task, on_stored)
        if not msg_id:
            return  # The mailbox has the same message under the same key.
        if stored.letter is not None:  # The session gets its copy at the release.
            opening = self._opening(send, task_id)
            generation = self._tasks.open_held(mailbox, opening, stored, stored.letter)
            fields.update(task=task_id.decode(), generation=generation, quarantined=True)
            return

        lines = b"mq9-original-id: %d\r\n" % msg_id if msg_id > 0 else b""
        lines += OF_TASK_LINE % task_id if task_id else b""
        if session:
            offer = copy_for_session(SESSION_COPY, mailbox, message, session, lines)
            copy = admit(self._mailboxes, offer).transfer()
            self._transfers.stage(mailbox, self._transfers.hold(mailbox, copy))
        if task is not None:
            # A later message of a task also goes to the session of its first message.
            opening = task.record.opening
            has_other_session = opening.session not in (b"", session)
            if has_other_session and self._tasks.sessions.may_copy(mailbox, task):
                offer = copy_for_session(TASK_SESSION, mailbox, message, opening.session, lines)
                self._transfers.stage_later(replace(offer, author=opening.author))
            generation = self._tasks.add_message(
                mailbox,
                task,
                options.tier,
                msg_id,
                if_generation=options.if_generation,
                sender=sender,
            )
            fields.update(task=task_id.decode(), generation=generation)
        elif is_new:
            fields.update(self._open(send, task_id, msg_id))
            self._queue_turn(send, task_id)

    def _opening(self, send: _Send, task_id: bytes) -> TaskOpening:
        mailbox, options, message = send.mailbox, send.message.options, send.message
        has_grant = is_by_grant(self._mailboxes.access, message.author, mailbox)
        return TaskOpening(
            task_id,
            session=options.session,
            alternatives=options.alternatives,
            start_within_ms=options.start_within_ms,
            author=message.author,
            is_by_grant=has_grant,
            choice=message.choice,
        )

    def _open(self, send: _Send, task_id: bytes, msg_id: int) -> dict[str, object]:
        """Open the task of a staged message, and return the fields for the reply."""
        mailbox, options, message = send.mailbox, send.message.options, send.message
        opening = self._opening(send, task_id)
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
        """Queue a new task as a turn of its conversation, if it has a context or is sealed."""
        if not send.message.options.session or send.message.options.delay_ms:
            return
        has_seal = is_sealed(send.message.header)
        # The cluster of a remote session has put the context into the header.
        has_context = send.context or context_in(send.message.header)
        if has_context or has_seal:
            self._tasks.turns.add(
                send.mailbox, self._tasks.get(send.mailbox, task_id), is_sealed=has_seal
            )

    def _stage_message(
        self, send: _Send, message: NewMessage, task: Task | None, on_stored: SendDone
    ) -> int:
        """Stage the message of a SEND. `task` is the open task that gets it, if there is one.

        Returns the same as `stage`. A held task and a rejected member of a task group have no
        message, and get DELAYED_ID.
        """
        mailbox, options, header = send.mailbox, message.options, message.header
        if options.task_group or message.letter is not None:
            self._writer.check_capacity(mailbox, len(header) + len(message.payload))
        if options.task_group:
            # Making space can delete a task group that has expired, so look it up afterwards.
            self._tasks.groups.get(mailbox, options.task_group)
        if send.refusal or message.letter is not None:
            mailbox.backend.commit.then(on_stored, DELAYED_ID, False)
            return DELAYED_ID
        if task is not None:
            check_task_capacity(self._writer, mailbox, task, len(header) + len(message.payload))
        return self.stage(mailbox, message, on_stored, has_capacity=task is not None)

    def stage(
        self, mailbox: Mailbox, message: NewMessage, done: SendDone, *, has_capacity: bool = False
    ) -> int:
        """Stage a message with its file. Call this in an atomic block.

        Returns the msg_id, or 0 for a duplicate. A delayed message has no msg_id yet, and gets the
        negative result of `DelayQueue.send`. `has_capacity` says that the caller has checked this.
        """
        options = message.options
        if options.reference:
            if options.idempotency_id and self._tasks.delays.reply_if_duplicate(
                mailbox, options.idempotency_id, done
            ):
                return 0
            current = None
            if options.key and not options.delay_ms:
                current = self._writer.current_for_key(mailbox, options.key)
            # Making space can delete an upload that has expired, so check the upload afterwards.
            if not has_capacity:
                self._writer.check_capacity(
                    mailbox, len(message.header) + len(message.payload), current
                )
            self._check_upload(mailbox, message.link)
        if options.delay_ms:
            msg_id = self._tasks.delays.send(mailbox, message, done)
        else:
            last_id = mailbox.last_id
            store = self._writer.accept if has_capacity else self._writer.send
            store(mailbox, message, done)
            # The writer assigns no id to a duplicate.
            msg_id = mailbox.last_id if mailbox.last_id != last_id else 0
        if msg_id and message.link is not None:
            self._mailboxes.large_objects.attach(
                mailbox, message_link_key(mailbox.id, msg_id), message.link
            )
        return msg_id

    def _check_upload(self, mailbox: Mailbox, link: ObjectLink | None) -> None:
        """Raise OBJECT_NOT_FOUND if the file got an owner or more parts while the SEND waited."""
        if link is None:
            raise error("OBJECT_NOT_FOUND", reason="it belongs to an earlier message with this id")
        self._mailboxes.large_objects.find_upload(mailbox, link.digest, link.parts)

    def _task_of(self, mailbox: Mailbox, tier: int, msg_id: int) -> bytes:
        """Return the id of the task to which a stored message belongs, or empty."""
        if msg_id < 0:  # A delayed message has its negated delay id.
            delay = self._tasks.delays.lookup(mailbox, -msg_id)
            return delay.task if delay is not None else b""
        try:
            message = self._writer.fetcher.reader.read(
                mailbox, tier, msg_id, self._writer.mailboxes.clock.wall_ms()
            )
        except NotLoaded:  # The message is archived, which those of tasks never are.
            return b""
        return task_in(message.header) if message is not None else remembered_task(mailbox, msg_id)

    # --- ACK and TASK.UPDATE ----------------------------------------------------------------------

    def stored_header(self, mailbox: Mailbox, msg_id: int) -> bytes:
        """Return the header block of a stored message; empty if there is none."""
        message = self._read_in_any_tier(mailbox, msg_id)
        return b"" if message is None else message.header

    def keep_headers(
        self, mailbox: Mailbox, msg_id: int, sends: tuple[Transfer, ...], *, allows_new: bool
    ) -> tuple[Transfer, ...]:
        """Return `sends`, with the broker's headers restored on a dead letter that is sent back.

        `msg_id` is the message that an ACK acknowledges. If it is a dead letter, and the ACK sends
        it unchanged to its origin, the new message keeps the context and the headers of a scheduled
        run. A client cannot write these itself.

        Raises INVALID_REQUEST if the new message would repeat work: see `_check_may_return`.
        """
        letter = self._read_in_any_tier(mailbox, msg_id)
        if letter is None:
            return sends
        headers = header_dict(letter.header)
        origin = headers.get("mq9-dead-letter-from", "").encode()
        if any((each.address, each.payload) == (origin, letter.payload) for each in sends):
            _check_may_return(headers, allows_new=allows_new)

        context = context_in(letter.header)
        # A match begins with the CRLF of the previous line, which moves to its end.
        matches = SCHEDULE_LINES.findall(letter.header)
        schedule_lines = b"".join([line[2:] + b"\r\n" for line in matches])
        if not (context or schedule_lines):
            return sends

        unchanged = origin, letter.payload, stored_options(letter.header).session
        for index, transfer in enumerate(sends):
            header = transfer.header
            if (transfer.address, transfer.payload, stored_options(header).session) != unchanged:
                continue
            if schedule_lines:
                header = with_lines(without_lines(header, SCHEDULE_LINES), schedule_lines)
            if context:
                header = with_context(header, context)
            return (*sends[:index], replace(transfer, header=header), *sends[index + 1 :])
        return sends

    def _read_in_any_tier(self, mailbox: Mailbox, msg_id: int) -> StoredMessage | None:
        """Return the visible message with this id, if there is one."""
        now_ms = self._mailboxes.clock.wall_ms()
        if not 0 < msg_id <= mailbox.visible_id:
            return None
        for tier in range(TIERS):
            message = self._writer.fetcher.reader.read(mailbox, tier, msg_id, now_ms)
            if message is not None:
                return message
        return None

    def commit_with(
        self,
        mailbox: Mailbox,
        sends: tuple[Transfer, ...],
        request_id: bytes,
        change: Change,
        done: Done,
        *,
        is_accepted: bool = False,
    ) -> None:
        """Commit a change and the messages that it sends together.

        `change` stages the change, or raises an error. A request with a known `request_id` is a
        retry, and succeeds without an effect. `is_accepted` says that an open task sends the
        messages, so that they may use the overdraft.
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
        change: Change,
        done: Done,
        failure: Mq9Error | None,
    ) -> None:
        """Continue `commit_with` after the check of the other mailboxes."""
        if failure is not None:
            done(failure)
            return
        if request_id and self._writer.reply_if_duplicate(
            mailbox, request_id, lambda failed, *_: done(failed)
        ):
            return
        try:
            with mailbox.backend.commit.atomic():
                last_step = change(done)
                if sends:
                    # All holds come first, as `Transfers.hold` requires.
                    held = [self._transfers.hold(mailbox, each) for each in sends]
                    for transfer in held:
                        self._transfers.stage(mailbox, transfer)
                if last_step is not None:
                    last_step()
                if request_id:
                    until_ms = self._writer.mailboxes.clock.wall_ms() + self._writer.dedup_window_ms
                    self._writer.ids.stage(mailbox, request_id, 0, until_ms)
        except Mq9Error as raised:
            done(raised)


def _check_may_return(headers: dict[str, str], *, allows_new: bool) -> None:
    """Raise INVALID_REQUEST if a dead letter with these headers must not become a new task.

    As an ordinary task, the letter of a clean-up task would repeat the work that it should undo.
    That of a task with steps or subtasks would repeat them, which only `allows_new` permits.
    """
    task = headers.get("mq9-dead-letter-task", "")
    if held_task_of(headers) and not allows_new:
        reason = f"the caller waits for task {task}; release it with TASK.RETRY instead"
        raise error("INVALID_REQUEST", reason=reason)
    if "mq9-cleanup" in headers:
        reason = f"the dead letter belongs to compensation task {task}; retry this task instead"
        raise error("INVALID_REQUEST", reason=reason)
    if "mq9-dead-letter-resume" in headers and not allows_new:
        reason = (
            f"a new task would repeat the finished steps of {task}; "
            "retry this task instead, or set allow_new"
        )
        raise error("INVALID_REQUEST", reason=reason)


def without_delay(block: bytes) -> bytes:
    """Return the header block to store for a delayed message of a task or a session.

    With mq9-delay in it, the stored block could not be sent again.
    """
    return without(block, "mq9-delay")
