"""The context of a message: the latest and the most relevant earlier messages of its session.

    partition of the recipient                       partition of the session
    wait until earlier copies have arrived
    send the new text and the budget        ----->   check the owner token
                                                     list the newest messages, and read those that are new (a scan)
                                                     wait for the vectors of the new texts (another thread)
                                                     rank, choose, and read the chosen messages (a scan)
    store the message with the JSON         <-----   reply

Outside a cluster, both are the same partition. Each text in the reply comes from the store, in the last step. So a message that
is deleted, replaced or expired cannot appear. The gate has checked the grants of the sender.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import partial
from itertools import islice
from typing import Final, TypeVar

import msgspec

from broker_node.base.scans import Scan
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.context.excerpts import (
    FRAME_BYTES,
    Excerpt,
    choose,
    context_json,
    excerpt_bytes_max,
    recipient_of,
    text_of,
)
from broker_node.mailbox.context.histories import Entry, History, HistoryKey
from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.writing.admission import NewMessage
from broker_node.mailbox.writing.transfers import ReplyDone, Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.registry.background import limit_numpy_threads
from broker_node.registry.jobs import TextVectors
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, tier_range
from mq9.access.principal import NO_ACTOR, Actor
from mq9.clock import shown_ms
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.limits import CONTEXT_BYTES_MAX, CONTEXT_MESSAGES_MAX, SCAN_ROW_BYTES
from mq9.protocol.message import StoredMessage

SELECT: Final = b"$mq9.IN.CONTEXT"  # the subject of a request to the leader of the session
SUMMARY_KEY: Final = b"summary"

# the model needs about 0.1 s for them, and other requests wait meanwhile
_TEXTS_PER_JOB: Final = 16
_TEXT_ROWS: Final = 10  # reading and analysing a text takes as long as reading so many rows
# the owner of the scans: they must end also if the client disconnects, because other messages wait
_NO_CONNECTION: Final = 0

T = TypeVar("T")
Steps = Generator[int | NotLoaded, None, T]  # a part of a scan, with a result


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


def _words_of(text: str) -> bytes:
    limit_numpy_threads()
    from broker_node.registry.relevance import words_of  # noqa: PLC0415  numpy and tantivy take 0.1 s and 40 MB

    return words_of(text)


def _scores(words: bytes, vector: bytes, entries: list[Entry]) -> list[float]:
    from broker_node.registry.relevance import scores  # noqa: PLC0415  see above

    return scores(
        words, vector, [each.words for each in entries], [each.vector for each in entries]
    )


class Contexts:
    """Requests contexts for the messages of one partition, and selects them from its sessions."""

    def __init__(self, writer: MessageWriter, transfers: Transfers, host: PartitionHost) -> None:
        self.histories = host.histories
        self._writer = writer
        self._reader = writer.fetcher.reader
        self._mailboxes = writer.mailboxes
        self._transfers = transfers
        self._owner = host.owner
        self._clock = host.clock
        self._has_model = host.settings.embedding != "none"
        self._shard = self._mailboxes.durable.shard

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox was removed or has expired."""
        self.histories.drop(self._key(mailbox))

    def close(self) -> None:
        """Forget the sessions. Requests in progress get an error in their next step."""
        self.histories.drop_shard(self._shard)

    # --- The partition of the recipient ---------------------------------------------------------------------------

    def select(self, source: Mailbox, message: NewMessage, done: ReplyDone) -> None:
        """Call `done` with the context for a message to `source`, or raise an Mq9Error."""
        options, author, audit = message.options, message.author, self._mailboxes.audit
        request = ContextRequest(
            session=options.session,
            owner_hash=options.session_hash if author is None or options.session_hash else None,
            text=text_of(message.header, message.payload),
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

    # --- The partition of the session -----------------------------------------------------------------------------

    def on_request(self, body: bytes, done: ReplyDone) -> None:
        """The leader of another slot needs a context. Calls `done`, or raises an Mq9Error."""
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
        is_ranked_by_meaning = self._has_model and request.text
        scan = (
            partial(self._embed_new, request, done)
            if is_ranked_by_meaning
            else partial(self._reply, request, None, done)
        )
        self.scan_when_visible(session, account, scan, done)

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

        self._mailboxes.scans.run(
            _NO_CONNECTION, while_it_exists(), lambda failure: done(failure, b""), account
        )

    def _embed_new(self, request: ContextRequest, done: ReplyDone, session: Mailbox) -> Scan:
        """Embed the new text, and the newest messages that have no vector."""
        history = yield from self._update(session, request.account)
        texts = yield from self._texts_without_vector(session, history)

        def on_embedded(vectors: TextVectors | None) -> None:
            self._run(session, request.account, partial(self._reply, request, vectors, done), done)

        if any(entry.size_bytes for entry in history.entries.values()):
            self.histories.embed(
                self._key(session), request.account, request.text, texts, on_embedded
            )
        else:
            on_embedded(None)  # there is nothing to rank

    def _reply(
        self,
        request: ContextRequest,
        vectors: TextVectors | None,
        done: ReplyDone,
        session: Mailbox,
    ) -> Scan:
        history = yield from self._update(session, request.account)
        size_max, room = excerpt_bytes_max(request.budget), request.budget - FRAME_BYTES
        summary = self._writer.stored_for_key(session, SUMMARY_KEY)
        summary_id = summary.row.msg_id if summary is not None else 0
        excerpts: dict[int, bytes] = {}
        if summary is not None and (
            excerpt := (yield from self._read(session, Entry(summary_id, summary.row.tier)))
        ):
            excerpts[summary_id] = excerpt._replace(is_summary=True).encode(size_max)
            room -= len(excerpts[summary_id]) + 1
        entries = [entry for entry in self._with_text(history) if entry.msg_id != summary_id]
        vector = vectors.query if vectors is not None and vectors.space == history.space else b""
        sizes = [min(each.size_bytes, size_max) for each in entries]
        chosen = choose(sizes, _scores(_words_of(request.text), vector, entries), room)
        yield len(entries)
        for position in chosen:
            if excerpt := (yield from self._read(session, entries[position])):
                excerpts[excerpt.msg_id] = excerpt.encode(sizes[position])
        excerpts = {msg_id: encoded for msg_id, encoded in excerpts.items() if encoded}
        # The broker has not read the messages before the history, so all of them count.
        older = (
            session.messages - len(history.entries)
            if len(history.entries) >= CONTEXT_MESSAGES_MAX
            else 0
        )
        known = len(entries) + (summary_id in excerpts and summary_id in history.entries)
        self._audit(request, session, excerpts)
        done(None, context_json(excerpts.values(), max(known + older - len(excerpts), 0)))
        if (
            self._has_model
            and not history.is_catching_up
            and not all(each.vector for each in entries)
        ):
            self._catch_up(session, history)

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

    def _catch_up(self, session: Mailbox, history: History) -> None:
        """Embed older messages, one job after the other. After a failure, the next request begins again."""
        key = self._key(session)

        def stop(*_: object) -> None:
            history.is_catching_up = False

        def on_embedded(vectors: TextVectors | None) -> None:
            stop()
            if vectors is not None and self.histories.find(key) is history:
                self._catch_up(session, history)

        def scan(current: Mailbox) -> Scan:
            texts = yield from self._texts_without_vector(current, history)
            if texts:
                self.histories.embed(key, history.account, "", texts, on_embedded)
            else:
                stop()

        history.is_catching_up = True
        self._run(session, history.account, scan, stop)

    # --- Reading a session ----------------------------------------------------------------------------------------

    def _key(self, session: Mailbox) -> HistoryKey:
        return self._shard, session.id

    def _update(self, session: Mailbox, account: str) -> Steps[History]:
        """The history of the session, with the newest messages that the store has now."""
        key = self._key(session)
        history = self.histories.use(key, account)
        entries: dict[int, Entry] = {}
        try:
            for msg_id, tier in (yield from self._newest(session)):
                entry = history.entries.get(msg_id)
                if entry is None:
                    entry = Entry(msg_id, tier)
                    if excerpt := (yield from self._read(session, entry)):
                        entry.size_bytes = len(excerpt.encode(CONTEXT_BYTES_MAX))
                        entry.words = _words_of(excerpt.text)
                entries[msg_id] = entry
            history.entries = entries
        finally:
            self.histories.count(key)
        return history

    @staticmethod
    def _newest(session: Mailbox) -> Steps[list[tuple[int, int]]]:
        """Id and tier of the newest messages, the oldest first.

        The store lists keys only forwards. So this reads ranges of ids from the end, and longer ones if many ids are deleted.
        """
        found: list[tuple[int, int]] = []
        until_id, length = session.visible_id, CONTEXT_MESSAGES_MAX
        while until_id > 0 and len(found) < CONTEXT_MESSAGES_MAX:
            after_id = max(until_id - length, 0)
            ranges = (
                tier_range(session.id, tier, after_id, until_id)
                for tier in range(TIERS)
                if session.counts[tier]
            )
            keys = [
                key
                for each in ranges
                for key in session.store.keys(Table.MESSAGE, *each, CONTEXT_MESSAGES_MAX + 1)
            ]
            if len(keys) > CONTEXT_MESSAGES_MAX:
                length //= 2  # the newest ones may be missing
            else:
                found += [(int.from_bytes(key[-8:]), key[8]) for key in keys]
                until_id, length = after_id, 2 * length
            yield 1 + len(keys) // _TEXT_ROWS
        return sorted(found)[-CONTEXT_MESSAGES_MAX:]

    def _with_text(self, history: History) -> list[Entry]:
        now_ms = self._clock.wall_ms()
        return [
            each
            for each in history.entries.values()
            if each.size_bytes and not 0 < each.expires_ms <= now_ms
        ]

    def _texts_without_vector(self, session: Mailbox, history: History) -> Steps[dict[int, str]]:
        """The texts for one job by their ids, the newest first."""
        texts: dict[int, str] = {}
        for entry in islice(
            (each for each in reversed(self._with_text(history)) if not each.vector), _TEXTS_PER_JOB
        ):
            if excerpt := (yield from self._read(session, entry)):
                texts[entry.msg_id] = excerpt.text
        return texts

    def _read(self, session: Mailbox, entry: Entry) -> Steps[Excerpt | None]:
        """The message of an entry, if it exists and has a text. Sets the time at which the entry expires."""
        message = yield from self.load(session, entry)
        text = text_of(message.header, message.payload) if message is not None else ""
        yield _TEXT_ROWS + (len(message.payload) // SCAN_ROW_BYTES if message is not None else 0)
        if message is None or not text:
            return None
        entry.expires_ms = message.expires_ms
        return Excerpt(
            entry.msg_id,
            shown_ms(self._clock, message.create_ms),
            recipient_of(message.header, session.address),
            text,
        )

    def load(self, session: Mailbox, entry: Entry) -> Steps[StoredMessage | None]:
        """An archived message may need a download."""
        while True:
            try:
                return self._reader.read(session, entry.tier, entry.msg_id, self._clock.wall_ms())
            except NotLoaded as missing:
                yield missing
