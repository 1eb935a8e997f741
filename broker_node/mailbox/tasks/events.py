"""The events of a task as others get them: in a reply, and as copies in the task's session."""

from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.task_record import Task, TaskEvent
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.tasks.redaction import redacted_event
from broker_node.mailbox.tasks.task_rights import COPIES, may_pass_on
from broker_node.mailbox.writing.admission import TASK_SESSION, NewMessage, Offer, copy_for_session
from broker_node.mailbox.writing.transfers import Transfers
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import SESSION_RESULT_BYTES_MAX
from mq9.protocol.headers import cleaned
from mq9.protocol.options import SendOptions

_EVENT_TAG: Final = b"task"


def event_fields(generation: int, event: TaskEvent, clock: Clock) -> dict[str, object]:
    """Return an event as clients get it."""
    fields: dict[str, object] = {
        "generation": generation,
        "time_ms": shown_ms(clock, event.time_ms),
        "state": event.state,
    }
    if event.reason:
        fields["reason"] = event.reason
    if event.event:
        fields["event"] = msgspec.Raw(event.event)
    if event.ask is not None:
        fields["ask"] = event.ask.fields(clock)
    if event.msg_id:
        fields["msg_id"] = event.msg_id
    return fields


class SessionCopies:
    """Copies the events of the tasks of one partition to their sessions."""

    def __init__(self, mailboxes: Mailboxes, transfers: Transfers) -> None:
        self._clock = mailboxes.clock
        self._stops = mailboxes.stops
        self._access = mailboxes.access
        self._transfers = transfers
        self._approved: dict[bytes, tuple[bytes, ...]] = {}  # only while an update is staged

    def approve_next(self, task: Task, tags: tuple[bytes, ...]) -> None:
        """Let the event that is staged next enter a guarded session with its texts."""
        self._approved = {task.id: tags}

    def may_copy(self, mailbox: Mailbox, task: Task) -> bool:
        """Whether the session of the task gets its events and messages now."""
        return may_pass_on(
            self._stops, COPIES, mailbox, task.record.opening, task.record.opening.session
        )

    def copy_input(self, mailbox: Mailbox, task: Task, corrected: NewMessage) -> None:
        """Copy a corrected or released input, so that later turns see no result without it."""
        opening = task.record.opening
        if not opening.session or not self.may_copy(mailbox, task):
            return
        without_context = replace(corrected, header=cleaned(corrected.header))
        lines = b"mq9-original-id: %d\r\n" % task.current + OF_TASK_LINE % task.id
        copy = copy_for_session(TASK_SESSION, mailbox, without_context, opening.session, lines)
        self._transfers.stage_later(replace(copy, author=opening.author))

    def copy_event(self, mailbox: Mailbox, task: Task, event: TaskEvent, result: bytes) -> bool:
        """Copy an event with its result to the session of the task.

        If the result is too large for the session, or may not enter it, the copy has only its size.
        A guarded session gets texts only after `approve_next`. Returns whether the session gets
        the event, with the whole result if the task has one.
        """
        tags = self._approved.pop(task.id, None)
        if not self.may_copy(mailbox, task):
            return False
        opening = task.record.opening
        event = redacted_event(event, task.record)  # The session is that of the caller.
        is_withheld = tags is None and self._access.guarded_line(opening.session) is not None
        if is_withheld:
            event = replace(event, reason="", event=b"", ask=None)
        elif event.ask is not None:  # No guard has read these fields, and no later turn needs them.
            event = replace(event, ask=replace(event.ask, schema=b"", approvers=(), refusal=""))
        options = SendOptions(tags=b",".join((_EVENT_TAG, *(tags or ()))))
        header = b"NATS/1.0\r\nmq9-to: %b\r\n\r\n" % mailbox.address
        session_tenant = self._access.tenant_at(opening.session.decode())
        is_same_tenant = session_tenant == self._access.tenant_at(mailbox.name)
        address = self._access.shown_address(mailbox.name) if is_same_tenant else mailbox.name
        # copies.py recognizes a copy by the order of its first fields.
        fields: dict[str, object] = {"mail_address": address, "task": task.id.decode()}
        fields |= event_fields(task.record.generation, event, self._clock)

        def stage(**more: object) -> bool:
            payload = msgspec.json.encode(fields | more)
            copy = Offer(
                TASK_SESSION,
                mailbox,
                opening.session,
                header,
                b"",
                payload,
                author=opening.author,
                options=options,
            )
            return self._transfers.stage_later(copy)

        record = task.record
        if not result:  # An earlier update may have stored one.
            return stage() and not record.result_size
        if record.object_bytes is not None:
            stage(result_bytes=record.object_bytes)
            return False
        may_enter = not is_withheld and len(result) <= SESSION_RESULT_BYTES_MAX
        if may_enter and stage(result=msgspec.Raw(result)):
            return not record.has_result_files
        stage(result_bytes=len(result))
        return False
