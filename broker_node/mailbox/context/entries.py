"""The entries of a conversation.

They are messages in a session that the workers of one mailbox append and read.

See docs/design/frameworks.md.
"""

from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec

from broker_node.access.guards import GuardTicket
from broker_node.access.rules.principal import NO_ACTOR, Actor
from broker_node.access.searches import Lane, SearchTicket
from broker_node.base.callbacks import Done, ignore_result
from broker_node.base.scans import Scan
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.context.context import SUMMARY_KEY, Contexts
from broker_node.mailbox.context.indexer import Steps
from broker_node.mailbox.context.utterances import utterance_of
from broker_node.mailbox.model import Mailbox, TaskOpening, Transfer
from broker_node.mailbox.tasks.copies import OF_TASK_LINE
from broker_node.mailbox.writing.admission import Offer, Origin, admit
from broker_node.mailbox.writing.screening import BROKER_USER
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.storage.object_rows import ObjectLink
from mq9.common.config.limits import SCAN_ROW_BYTES, STEP_PAGE_BYTES, STEP_PAGE_MAX
from mq9.errors import NotFound, NotLoaded
from mq9.protocol import headers
from mq9.protocol.message import Fetched
from mq9.protocol.options import SendOptions
from mq9.protocol.priority import NORMAL
from mq9.protocol.replies import success
from mq9.protocol.requests import Count

READ_HISTORY: Final = b"$mq9.IN.HISTORY"  # the subject of a request to the leader of the session

_TAG: Final = b"history"
_CLOCK_SKEW_MS: Final = 5000  # between the leaders of a task and of its session
_ORIGIN: Final = Origin(
    name="a history entry",
    permits=None,
    grant="send",
    policy="passed on",
    is_clean=True,
    is_counted=True,
)


class NewEntry(NamedTuple):
    """A conversation entry that a worker appends.

    `reference` is the value of mq9-object, and `link` is the link of its upload.
    """

    value: bytes
    key: str
    is_sealed: bool
    reference: bytes
    link: ObjectLink | None
    task: bytes  # The turn to which it belongs. For a copy, this is an earlier task.


class HistoryRequest(msgspec.Struct, array_like=True, frozen=True):
    """A READ_HISTORY request. Brokers send it as a msgpack array: append fields with defaults."""

    session: bytes
    reader: bytes  # the mailbox of the task
    is_sealed: bool
    after: int
    submitted_ms: int  # a later mailbox at the address of the session can have another owner
    actor: Actor | None = None  # for the audit log
    names_tasks: bool = False  # The reply has the task of each entry.
    drop: tuple[int, ...] = ()  # The reader has replaced these entries, and reads nothing.


class RemoteHistory(msgspec.Struct, array_like=True, frozen=True):
    """A TASK.HISTORY for a session in another cluster. With `entry` it writes, and else it reads.

    Clusters send it as a msgpack array: append fields with defaults.
    """

    mailbox: bytes  # of the task
    is_sealed: bool
    after: Count = 0
    age_ms: Count = 0  # of the task; the clocks of two clusters can differ
    drop: tuple[Count, ...] = ()
    entry: bytes = b""
    key: str = ""
    task: bytes = b""
    request_id: bytes = b""

    def local_read(
        self, session: bytes, reader: bytes, actor: Actor | None, now_ms: int
    ) -> HistoryRequest:
        """Return the read that this call means in the cluster of the session."""
        return HistoryRequest(
            session,
            reader,
            self.is_sealed,
            self.after,
            now_ms - self.age_ms,
            actor,
            names_tasks=self.is_sealed,
            drop=self.drop[:STEP_PAGE_MAX],
        )


_requests: Final = msgspec.msgpack.Decoder(HistoryRequest)


def _header_start(reader: bytes, *, is_sealed: bool) -> bytes:
    """Return the first header lines of an entry, which only the broker writes."""
    return b"NATS/1.0\r\nmq9-history: %b\r\nmq9-to: %b\r\n" % (
        b"sealed" if is_sealed else b"plain",
        reader,
    )


class ConversationEntries:
    """The conversation entries for the tasks and the sessions of one partition."""

    def __init__(self, writer: MessageWriter, transfers: Transfers, contexts: Contexts) -> None:
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._transfers = transfers
        self._contexts = contexts

    # --- The partition of the task ----------------------------------------------------------------

    def admit(
        self,
        mailbox: Mailbox,
        opening: TaskOpening,
        entry: NewEntry,
        ticket: GuardTicket,
        *,
        agent: bytes = b"",
    ) -> Transfer:
        """Apply the grants of the caller and the content policy of the session.

        `agent` is the mailbox of the task, if that is in another cluster. Raises an Mq9Error.
        """
        start = _header_start(agent or mailbox.address, is_sealed=entry.is_sealed)
        key = (
            b"history-" + blake2b(start + entry.key.encode(), digest_size=12).hexdigest().encode()
            if entry.key
            else b""
        )
        object_line = b"mq9-object: %b\r\n" % entry.reference if entry.link is not None else b""
        header = start + OF_TASK_LINE % entry.task + object_line + b"\r\n"
        offer = Offer(
            _ORIGIN,
            mailbox,
            opening.session,
            header,
            b"",
            entry.value,
            author=opening.author,
            link=entry.link,
            guard_ticket=ticket,
            is_from_worker=not agent,  # The guard has read the entry of a peer at its arrival.
        )
        offer.options = SendOptions(key=key, tags=_TAG)
        return admit(self._mailboxes, offer).transfer()

    def stage(self, mailbox: Mailbox, transfer: Transfer, done: Done) -> None:
        """Send an admitted entry, in an atomic block.

        From now on, its object counts only for the session.
        """
        objects, link = self._mailboxes.large_objects, transfer.link
        if link is not None:  # while the request waited, the object may have got another owner
            objects.find_upload(mailbox, link.digest, link.parts)
        self._transfers.stage(mailbox, self._transfers.hold(mailbox, transfer))
        if link is not None:
            objects.remove_upload(mailbox, link.digest, None)
            objects.close(mailbox.backend, link)
        mailbox.backend.commit.then(done)

    def read(self, mailbox: Mailbox, request: HistoryRequest, done: ReplyDone) -> None:
        """Call `done` with the reply for the worker."""
        slot = self._transfers.other_slot(mailbox, request.session)
        if slot is None:
            self._begin(request, done)
        else:
            self._contexts.request_after_copies(
                mailbox, slot, READ_HISTORY, msgspec.msgpack.encode(request), done
            )

    # --- The partition of the session -------------------------------------------------------------

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Read entries for the leader of another slot. Calls `done`, or raises an Mq9Error."""
        self._begin(_requests.decode(body), done)

    def _begin(self, request: HistoryRequest, done: ReplyDone) -> None:
        session = self._mailboxes.lookup(request.session)
        if session is None or session.definition.created_ms > request.submitted_ms + _CLOCK_SKEW_MS:
            done(None, success())
        else:
            scan = self._drop if request.drop else self._reply
            self._contexts.scan_when_visible(
                session, session.definition.account, partial(scan, request, done), done
            )

    def _drop(self, request: HistoryRequest, done: ReplyDone, session: Mailbox) -> Scan:
        """Delete entries of the reader. Other messages of the session are not its own."""
        start = _header_start(request.reader, is_sealed=request.is_sealed)
        for msg_id in request.drop:
            message = yield from self._contexts.indexer.load(session, NORMAL, msg_id)
            if message is not None and message.header.startswith(start):
                with suppress(NotFound):  # Its removal is already staged.
                    self._writer.deleter.delete(session, msg_id, ignore_result)
            yield 1 + (len(message.payload) // SCAN_ROW_BYTES if message else 0)
        session.backend.commit.then(lambda failure: done(failure, success(session=session.name)))

    def _reply(self, request: HistoryRequest, done: ReplyDone, session: Mailbox) -> Scan:
        found: list[Fetched] = []
        reader, start = (
            self._writer.fetcher.reader,
            _header_start(request.reader, is_sealed=request.is_sealed),
        )
        read_id = yield from reader.query(
            session, (_TAG,), request.after, STEP_PAGE_MAX, found, STEP_PAGE_BYTES
        )
        found = [each for each in found if each.message.header.startswith(start)]
        fields: dict[str, object] = {
            "session": session.name,
            "entries": [_fields_of(each, names_task=request.names_tasks) for each in found],
        }
        if read_id < session.visible_id:
            fields["next"] = read_id
        elif not request.is_sealed and (
            summary := (yield from self._summary(session, request.reader))
        ):
            fields["summary"] = summary
        if self._mailboxes.audit is not None and found:
            event = AuditEvent(request.actor or NO_ACTOR, "CONTEXT", name_of(session))
            event.set_messages(found)
            self._mailboxes.audit.add(event)
        done(None, success(**fields))

    def _summary(self, session: Mailbox, reader: bytes) -> Steps[str]:
        """Return the whole summary of a session; empty if the reader's policy forbids it."""
        keyed = self._writer.stored_for_key(session, SUMMARY_KEY)
        message = (
            None
            if keyed is None
            else (yield from self._contexts.indexer.load(session, keyed.row.tier, keyed.row.msg_id))
        )
        if message is None or utterance_of(message.header, message.payload) is None:
            return ""
        text = message.payload.decode("utf-8-sig", "replace")
        access, ticket = self._mailboxes.access, SearchTicket()
        may_quote = partial(access.may_quote, session.address, reader, text=text)
        while True:
            try:
                is_permitted = access.searches.run_check(
                    ticket, Lane(BROKER_USER, reader), may_quote
                )
            except NotLoaded as missing:
                yield missing
            else:
                return text if is_permitted else ""


def _fields_of(entry: Fetched, *, names_task: bool) -> dict[str, object]:
    fields: dict[str, object] = {"id": entry.msg_id, "value": msgspec.Raw(entry.message.payload)}
    if names_task:
        fields["task"] = (headers.value(entry.message.header, "mq9-of-task") or b"").decode()
    return fields | {"object": True} if headers.object_in(entry.message.header) else fields
