"""Brings the message of a TASK.ANSWER to the task that has asked.

This is a direct request, and not a note: only the leader of that task knows whether it still asks,
and the person who answers must learn if a default came first.
"""

from typing import Final

import msgspec
from msgspec.structs import replace

from broker_node.access.rules.principal import Actor, Author
from broker_node.base.callbacks import Done
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.operations.sends import AtomicSends
from broker_node.mailbox.state.approvals import claim_in
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.storage.layout import slot_of
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import is_sealed

ANSWER: Final = b"$mq9.IN.TASK.ANSWER"  # The subject of a request to the leader of another slot.
# The handler has applied the content policy.
_CHECKED: Final = Origin(
    name="an answer",
    permits=("open task",),
    grant="send",
    policy=None,
    is_clean=True,
    is_counted=True,
)


class Answer(msgspec.Struct, array_like=True, frozen=True):
    """An ANSWER request. Brokers send it as a msgpack array: append fields with defaults."""

    address: bytes
    task: bytes
    header: bytes
    payload: bytes  # For a task in another cluster, this is the body of a TASK.ANSWER.
    # Such an answer needs the grant of the worker that has submitted the task.
    is_for_descendant: bool
    sender: Author | None = None  # The client that answers.
    actor: Actor | None = None  # The same client for the audit log of a descendant.
    # The question that the client means, for the text of a refusal (late_answers.py).
    asked_at: int | None = None


class Answers:
    """Sends and receives the answers of one partition."""

    def __init__(
        self, mailboxes: Mailboxes, tasks: Tasks, sends: AtomicSends, transfers: Transfers
    ) -> None:
        self._mailboxes = mailboxes
        self._tasks = tasks
        self._sends = sends
        self._transfers = transfers

    def send(self, source: Mailbox, answer: Answer, done: Done) -> None:
        """Call `done` when the answer is durable or refused. Can also raise the error."""
        if source.backend.has_address(answer.address):
            self._store(answer, done)
        else:
            slot = slot_of(answer.address, self._mailboxes.slots)
            body = msgspec.msgpack.encode(answer)
            self._mailboxes.owner.request_slot(slot, ANSWER, body, lambda failure, _: done(failure))

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Store an answer from another slot."""
        self._store(msgspec.msgpack.decode(body, type=Answer), lambda failure: done(failure, b""))

    def _store(self, answer: Answer, done: Done) -> None:
        relatives = self._transfers.relatives
        if relatives is not None and self._transfers.is_remote(answer.address):
            relatives.answer(answer.address, answer.task, answer.header, answer.payload, done)
            return
        mailbox = self._mailboxes.lookup(answer.address)
        task = None if mailbox is None else self._tasks.store.find(mailbox, answer.task)
        if mailbox is None or task is None:
            raise error("TASK_NOT_FOUND", task=answer.task.decode())
        first = self._tasks.inputs.find(mailbox, task)
        is_sealed_task = first is not None and is_sealed(first.message.header)
        if first is not None and is_sealed(answer.header) and not is_sealed_task:
            raise error("INVALID_REQUEST", reason="the task is plain, so its answer must be too")
        if is_sealed_task and not is_sealed(answer.header):
            raise error(
                "INVALID_REQUEST",
                reason="the task is sealed, so only the client that has submitted it can answer",
            )
        author = task.record.opening.author if answer.is_for_descendant else None
        offer = Offer(
            _CHECKED, mailbox, answer.address, answer.header, b"", answer.payload, author=author
        )
        message = admit(self._mailboxes, offer)
        event = self._event_for(mailbox, answer)

        def on_staged(_: object) -> None:
            if event is not None and self._mailboxes.audit is not None:
                self._mailboxes.audit.add_for(mailbox, event)

        def on_done(failure: Mq9Error | None, _: object) -> None:
            if failure is not None and event is not None and self._mailboxes.audit is not None:
                self._mailboxes.audit.add(replace(event, result=failure.code))
            done(failure)

        self._sends.answer(mailbox, message, answer.sender, on_done, on_staged, answer.asked_at)

    @staticmethod
    def _event_for(mailbox: Mailbox, answer: Answer) -> AuditEvent | None:
        """Return the audit event for a descendant. That of the request names only the ancestor."""
        if answer.actor is None or not answer.is_for_descendant:
            return None
        event = AuditEvent(answer.actor, "TASK.ANSWER", name_of(mailbox), len(answer.payload))
        event.set_task(answer.task)
        event.detail, event.on_behalf_of = "through an ancestor", claim_in(answer.header)
        return event
