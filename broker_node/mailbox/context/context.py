"""The context of a message: the latest and the most relevant passages of its session.

    partition of the recipient                partition of the session
    wait until earlier copies have arrived
    send the new text and the budget  ----->  check the owner token
                                              add new messages to the index (indexer.py, a scan)
                                              wait for the new vectors (another thread)
                                              choose passages (selection.py), and read them (a scan)
    store the message with the JSON   <-----  reply, and complete the index in the background

Outside a cluster, both are the same partition. Each text in the reply comes from the store, in the
last step. So a message that is deleted, replaced or expired cannot appear, whatever the index
contains. The gate has checked the grants of the sender.
"""

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from broker_node.access.rules.principal import NO_ACTOR, Actor
from broker_node.base.scans import Scan
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.context.excerpts import FRAME_BYTES, context_json
from broker_node.mailbox.context.indexer import SessionIndexer, Steps
from broker_node.mailbox.context.selection import Selection
from broker_node.mailbox.context.utterances import text_of
from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.shared.histories import History, HistoryKey
from broker_node.mailbox.writing.admission import NewMessage
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.registry.jobs import TextVectors
from mq9.common.config.limits import CONTEXT_INDEXING_S, CONTEXT_QUERY_BYTES_MAX
from mq9.errors import Mq9Error, error

SELECT: Final = b"$mq9.IN.CONTEXT"  # the subject of a request to the leader of the session
SUMMARY_KEY: Final = b"summary"

_PASSAGES_PER_ROW: Final = 50  # ranking so many passages takes about as long as reading one row


class ContextRequest(msgspec.Struct, array_like=True, frozen=True):
    """A SELECT request. Brokers send it as a msgpack array: append fields with defaults."""

    session: bytes
    # of the owner token; None: a grant permits the sender to read the session
    owner_hash: bytes | None
    text: str  # of the new message
    budget: int  # bytes of the JSON
    # the user that sends the message; empty: the one that has created the session
    account: str = ""
    actor: Actor | None = None  # for the audit log


_requests: Final = msgspec.msgpack.Decoder(ContextRequest)


class Contexts:
    """Requests contexts for the messages of one partition, and selects them from its sessions."""

    def __init__(self, writer: MessageWriter, transfers: Transfers, host: PartitionHost) -> None:
        self.histories = host.histories
        self.indexer = SessionIndexer(writer.fetcher.reader, host.clock)
        self._writer = writer
        self._mailboxes = writer.mailboxes
        self._transfers = transfers
        self._owner = host.owner
        self._clock = host.clock
        self._has_model = host.settings.embedding != "none"
        self._shard = self._mailboxes.durable.shard

    def on_removed(self, mailbox: Mailbox) -> None:
        """Drop the history of a mailbox that was removed or has expired."""
        self.histories.drop(self._key(mailbox))

    def close(self) -> None:
        """Forget the sessions. Requests in progress get an error in their next step."""
        self.histories.drop_shard(self._shard)

    # --- The partition of the recipient -----------------------------------------------------------

    def select(self, source: Mailbox, message: NewMessage, done: ReplyDone) -> None:
        """Call `done` with the context for a message to `source`, or raise an Mq9Error."""
        options, author, audit = message.options, message.author, self._mailboxes.audit
        query = text_of(message.header, message.payload)[:CONTEXT_QUERY_BYTES_MAX]
        request = ContextRequest(
            session=options.session,
            owner_hash=options.session_hash if author is None or options.session_hash else None,
            text=query.decode("utf-8", "ignore").strip(),
            budget=options.context_bytes,
            account=message.account,
            actor=audit.actor if audit is not None else None,
        )
        slot = self._transfers.other_slot(source, options.session)
        if slot is None:
            self._begin(request, done)
        else:
            self.request_after_copies(source, slot, SELECT, msgspec.msgpack.encode(request), done)

    def request_after_copies(
        self, source: Mailbox, slot: int, subject: bytes, body: bytes, done: ReplyDone
    ) -> None:
        """Send a request to the slot of a session, when it has all that `source` has sent to it."""

        def on_arrived(failure: Mq9Error | None) -> None:
            if failure is None:
                self._owner.request_slot(slot, subject, body, done)
            else:
                done(failure, b"")

        self._transfers.after_arrival(source, slot, on_arrived)

    # --- The partition of the session -------------------------------------------------------------

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """Select a context for the leader of another slot. Calls `done`, or raises an Mq9Error."""
        self._begin(_requests.decode(body), done)

    def _begin(self, request: ContextRequest, done: ReplyDone) -> None:
        session = self._mailboxes.lookup(request.session)
        if session is None:
            # the check for the copy rejects the message, or creates the mailbox of an agent
            done(None, context_json((), 0))
            return
        if request.owner_hash is not None and not session.is_owner(request.owner_hash):
            raise error(
                "FORBIDDEN",
                reason="mq9-context needs the complete address of the session, with its owner token",
            )
        account = request.account or session.definition.account
        request = msgspec.structs.replace(request, account=account)
        scan = partial(self._prepare, request, done)
        self.histories.when_loaded(partial(self.scan_when_visible, session, account, scan, done))

    def scan_when_visible(
        self, session: Mailbox, account: str, scan: Callable[[Mailbox], Scan], done: ReplyDone
    ) -> None:
        """Run a scan that sees the messages that are staged now. `done` gets its errors."""
        if session.staged_ops:
            session.backend.commit.then(lambda _: self._run(session, account, scan, done))
        else:
            self._run(session, account, scan, done)

    def _run(
        self, session: Mailbox, account: str, scan: Callable[[Mailbox], Scan], done: ReplyDone
    ) -> None:
        """Run a scan of the session. `done` gets its errors."""

        def current() -> Mailbox:
            if self._transfers.is_closed:
                raise error("UNAVAILABLE", reason="the session is moving to another broker")
            found = self._mailboxes.lookup(session.address)
            if found is None or found.id != session.id:
                raise error("MAILBOX_NOT_FOUND", name=session.name)
            return found

        def while_it_exists() -> Scan:
            for rows in scan(current()):
                yield rows
                current()

        # The scans of one owner run one after the other. So each session is an owner, and a large
        # one delays no other. The client is not the owner: its scan must end also if it
        # disconnects, because other messages wait. Connections have positive ids.
        owner = -id(session)
        self._mailboxes.scans.run(
            owner, while_it_exists(), lambda failure: done(failure, b""), account
        )

    def _prepare(self, request: ContextRequest, done: ReplyDone, session: Mailbox) -> Scan:
        """Update the index, and embed the new text and the newest passages without a vector."""
        history = self.histories.use(self._key(session), request.account)
        yield from self._update(session, history, CONTEXT_INDEXING_S)
        if not (self._has_model and request.text and len(history.index)):
            yield from self._reply(request, history, None, done, session)
            return

        def on_embedded(vectors: TextVectors | None) -> None:
            def scan(current: Mailbox) -> Scan:
                # The session may have changed while the model worked.
                yield from self._update(current, history, 0)
                yield from self._reply(request, history, vectors, done, current)

            self._run(session, request.account, scan, done)

        texts = yield from self.indexer.texts_without_vector(session, history)
        self.histories.embed(self._key(session), request.account, request.text, texts, on_embedded)

    def _reply(
        self,
        request: ContextRequest,
        history: History,
        vectors: TextVectors | None,
        done: ReplyDone,
        session: Mailbox,
    ) -> Scan:
        budget = request.budget - FRAME_BYTES
        summary_id, summary = yield from self._summary(session, budget // 2 - 1)
        excerpts = {summary_id: summary} if summary else {}
        if summary:
            budget -= len(summary) + 1

        while True:
            ranking = history.index.rank(request.text, vectors)
            ranking.exclude(ranking.positions_of(summary_id))
            yield 1 + len(ranking) // _PASSAGES_PER_ROW
            selection = Selection(ranking, budget)
            yield from selection.fill()
            quoted = yield from self._quote(session, history, selection)
            if quoted is not None:
                break

        excerpts |= quoted
        known = ranking.message_count()
        # Nobody knows which of the messages outside the index have a text, so all of them count.
        outside = min(history.dropped_id + sum(map(len, history.unread)), session.messages - known)
        omitted = max(known + max(outside, 0) - len(excerpts), 0)
        self._audit(request, session, excerpts)
        done(None, context_json(excerpts.values(), omitted))
        if not history.is_catching_up:
            self._catch_up(session, history)

    def _summary(self, session: Mailbox, size_max: int) -> Steps[tuple[int, bytes]]:
        """Return the id of the summary and its excerpt, or 0 and nothing."""
        keyed = self._writer.stored_for_key(session, SUMMARY_KEY)
        if keyed is None:
            return 0, b""
        source = yield from self.indexer.read(session, keyed.row.tier, keyed.row.msg_id)
        return (0, b"") if source is None else (source.msg_id, source.quote_as_summary(size_max))

    def _quote(
        self, session: Mailbox, history: History, selection: Selection
    ) -> Steps[dict[int, bytes] | None]:
        """Return the excerpts of a selection by their ids, in order.

        None means that a chosen message has just been removed. The index then has it no longer, so
        the next selection gives its space to others.
        """
        excerpts: dict[int, bytes] = {}
        is_complete = True
        for passages in selection.by_message():
            first = passages[0]
            source = yield from self.indexer.read(session, first.tier, first.msg_id)
            if source is None:
                history.index.remove(first.msg_id)
                is_complete = False
            else:
                excerpts[first.msg_id] = source.quote([(each.start, each.end) for each in passages])
        return excerpts if is_complete else None

    def _audit(self, request: ContextRequest, session: Mailbox, excerpts: dict[int, bytes]) -> None:
        if self._mailboxes.audit is not None and excerpts:
            event = AuditEvent(
                request.actor or NO_ACTOR,
                "CONTEXT",
                name_of(session),
                sum(map(len, excerpts.values())),
            )
            event.set_ids(sorted(excerpts))
            self._mailboxes.audit.add(event)

    # --- Keeping the index of a session up to date ------------------------------------------------

    def _key(self, session: Mailbox) -> HistoryKey:
        return self._shard, session.id

    def _update(self, session: Mailbox, history: History, wait_s: float) -> Scan:
        try:
            yield from self.indexer.update(session, history, wait_s)
        finally:
            self.histories.count(self._key(session))

    def _catch_up(self, session: Mailbox, history: History) -> None:
        """Read the older messages, and then embed them.

        Each step is a scan of its own, so that a request waits for one step at most. After a
        failure, the next request begins again.
        """
        key = self._key(session)
        needs_vectors = self._has_model and bool(history.index.without_vector(1))
        has_work = bool(history.unread) or needs_vectors
        history.is_catching_up = has_work and self.histories.find(key) is history
        if not history.is_catching_up:
            return

        def stop(*_: object) -> None:
            history.is_catching_up = False

        def on_embedded(vectors: TextVectors | None) -> None:
            if vectors is None:
                stop()
            else:
                self._catch_up(session, history)

        def step(current: Mailbox) -> Scan:
            if history.unread:
                yield from self._update(current, history, 0)
            elif texts := (yield from self.indexer.texts_without_vector(current, history)):
                self.histories.embed(key, history.account, "", texts, on_embedded)
                return
            self._catch_up(current, history)

        self._run(session, history.account, step, stop)
