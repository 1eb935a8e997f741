"""Transfers: messages that a change in one mailbox causes in other mailboxes, in the same commit.

    transfers.check(mailbox, addresses, done)   # Do the other mailboxes exist, and have capacity?
    with mailbox.backend.commit.atomic():       # In `done`, if there is no error:
        held = transfers.hold(mailbox, sent)    # first for each `NewMessage.transfer`,
        transfers.stage(mailbox, held)          # then for each of the results,
        ...                                     # and the change itself.

If the other mailbox is in this partition, its message is simply a part of the commit. Messages for
other clusters go to the outbox of the federation, also in the same commit.

In a cluster, the other mailbox can be in another shard, which commits separately. Then the slot of
this mailbox, the *source*, acts as a transactional outbox. It stores the message in a TRANSFER row,
under the next number of its queue for the *target* slot:

    source                                            target
    commit: the change, and the messages as OUT rows
    send the committed rows, in their order   ----->  ignore numbers up to LAST_IN
                                                      commit: the messages, and the new LAST_IN
    delete the rows                           <-----  reply
    send the next rows

Each message is stored exactly once. It is not lost, because the source repeats a request until it
gets a reply, also after a restart or a change of leader. It is not doubled, because the target
commits LAST_IN together with the messages. This requires that the numbers of a queue only rise.
LAST_OUT therefore contains the last number that was used. Numbers also begin with the time, so they
rise even if an operator lets a broker lead that lacks the latest changes.

There are two exceptions, which `transfers_dropped` counts: the other mailbox was removed or
replaced after the check, or a row is corrupt and no broker has an intact copy.

After a merge of shards, rows can wait between two slots of this partition. They still take the way
above, because the target may already have some of them. Until they have arrived, new messages
between these slots join the same queue, so that they keep their order.

Mailboxes in memory have their own numbers, which are lost when the slot leaves the broker. Each
such series is identified by a random `stream`, which follows the number in LAST_OUT, and has its
own LAST_IN. The stream of durable mailboxes is 0.

Two kinds of transfers contain no message: notes for tasks (tasks/notes.py), and changes of the
holds of files (files.py).

Permissions are checked before the commit, after which a transfer counts as stored.
"""

import logging
import secrets
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol

import msgspec

from broker_node.access.rules.principal import Principal
from broker_node.base.callbacks import Done, ignore_result
from broker_node.mailbox.awaited import AwaitedMailboxes, Resume
from broker_node.mailbox.files import HOLD_ENDS
from broker_node.mailbox.model import Definition, Mailbox, StorageBackend, Transfer
from broker_node.mailbox.writing.admission import Offer, admit, from_transfer
from broker_node.mailbox.writing.delay_queue import DelayQueue
from broker_node.mailbox.writing.restored_transfers import RestoredTransfers
from broker_node.mailbox.writing.transfer_queue import SlotPair, TransferQueue, waiting_pairs
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.registry.clients import MailboxOwner, OnMailboxOwner
from broker_node.storage.interface import Table
from broker_node.storage.layout import (
    Direction,
    pack_u64,
    slot_of,
    transfer_key,
    unpack_transfer_key,
    unpack_u64,
)
from broker_node.storage.object_rows import ObjectLink, message_link_key
from broker_node.storage.records import verified_payload, with_checksum
from mq9.common.base.shares import Shares
from mq9.common.config.limits import (
    TRANSFER_BYTES_MAX,
    TRANSFER_MESSAGES_MAX,
    TRANSFERS_WAITING_MAX,
)
from mq9.errors import Mq9Error, StorageError, error
from mq9.protocol.headers import without_object

log = logging.getLogger("mq9.transfers")

# The subjects of requests to the leader of another slot.
CHECK: Final = b"$mq9.IN.TRANSFER.CHECK"
STORE: Final = b"$mq9.IN.TRANSFER.STORE"

_RETRY_S: Final = 1.0  # each further pause is longer by this time
_RETRY_S_MAX: Final = 5.0
# The numbers of a queue begin at the time in milliseconds, shifted by this many bits. A slot cannot
# send 2**20 messages in a millisecond, so its numbers never overtake the time.
_TIME_SHIFT: Final = 20

# Called with an error or the payload of the reply.
ReplyDone = Callable[[Mq9Error | None, bytes], None]


class ObjectInquiry(msgspec.Struct, array_like=True, frozen=True):
    """Asks for the file of a new message. Sent as a msgpack array: append fields with defaults."""

    address: bytes
    digest: bytes
    parts: int
    idempotency_id: bytes
    is_searched: bool  # the content policy needs the beginning of the object
    link: ObjectLink | None = None  # of a message that is passed on; None: the object is an upload
    is_shared: bool = False  # the object is in mq9-files, and can have other owners


class ObjectReply(msgspec.Struct, array_like=True, frozen=True):
    """The reply to an `ObjectInquiry`. Sent as a msgpack array: append fields with defaults."""

    link: ObjectLink | None = None  # None: the mailbox has a message with this idempotency id
    beginning: bytes = b""  # the first bytes of the object, if the inquiry `is_searched`


class TransferCheck(msgspec.Struct, array_like=True, frozen=True):
    """A CHECK request. Brokers send it as a msgpack array: append fields with defaults."""

    addresses: tuple[bytes, ...]
    is_memory: bool  # the messages come from a mailbox in memory
    missing: Definition | None = None  # if set, mailboxes that do not exist are created with it
    about: ObjectInquiry | None = None  # if set, the request asks for a file; see `ObjectReply`
    is_accepted: bool = False  # an open task sends the messages, so they may use the overdraft


class TransferBatch(msgspec.Struct, array_like=True, frozen=True):
    """A STORE request. Brokers send it as a msgpack array: append fields with defaults."""

    source: int  # the slot that sends the transfers
    stream: int  # 0 for durable mailboxes; see the module docstring
    transfers: tuple[tuple[int, Transfer], ...]  # with their numbers, which rise


_inquiries: Final = msgspec.msgpack.Decoder(TransferCheck)
_batches: Final = msgspec.msgpack.Decoder(TransferBatch)


class TransferOwner(Protocol):
    """The part of `PartitionOwner` that sends requests."""

    def is_name_of_agent(self, address: str) -> bool:
        """Return whether callers use this text for an agent whose mailbox has another address."""

    def find_mailbox_owner(self, address: str, done: OnMailboxOwner) -> None:
        """Find the owner of an agent's mailbox that does not exist yet; None if no agent has it."""

    def request_slot(self, slot: int, subject: bytes, body: bytes, done: ReplyDone) -> None:
        """Send a request to the leader of another slot. It is repeated if a connection breaks."""


class RemoteMailboxes(Protocol):
    """The mailboxes of other clusters (broker_node/features/federation/outbox.py)."""

    def is_remote(self, address: bytes) -> bool: ...

    def check(self, backend: StorageBackend, address: bytes, account: str) -> None:
        """Raise an Mq9Error if the account cannot send a message there now."""

    def stage(self, source: Mailbox, transfer: Transfer) -> None:
        """Store the message with the open batch of `source`."""

    def close(self) -> None: ...


class RemoteRelatives(Protocol):
    """The subtasks, parents and sessions in other clusters (features/federation/remote_tasks.py).

    The first two methods run in the slot of the remote address.
    """

    def on_transfer(self, transfer: Transfer) -> None:
        """Take the input of a subtask, or a note, in an atomic block."""

    def answer(self, address: bytes, task: bytes, header: bytes, body: bytes, done: Done) -> None:
        """Send a TASK.ANSWER to a subtask. Can also raise the error."""

    def use_history(self, session: bytes, account: str, body: bytes, done: ReplyDone) -> None:
        """Send a `RemoteHistory` to the cluster of a session."""

    def unlinked_clusters(self) -> set[str]:
        """Return the names of the peers that this broker cannot reach."""

    def close(self) -> None: ...


class TaskReceiver(Protocol):
    """Takes the transfers that concern a task. The partition passes them on to tasks/."""

    def is_task_id_held(self, mailbox: Mailbox, idempotency_id: bytes) -> bool:
        """Return whether a task holds this id, so that another one would be a duplicate."""

    def on_task_received(self, transfer: Transfer, mailbox: Mailbox, msg_id: int) -> None:
        """A message with an `opening` or a `receipt` is staged. Called in its atomic block."""

    def on_note(self, backend: StorageBackend, address: bytes, note: bytes) -> None:
        """A note for this address has arrived. Called in an atomic block."""


class Transfers:
    """Sends and receives the transfers of one partition."""

    def __init__(
        self,
        writer: MessageWriter,
        delay_queue: DelayQueue,
        owner: TransferOwner,
        tasks: TaskReceiver,
        awaited: AwaitedMailboxes,
    ) -> None:
        """Open the transfers of a partition, and resume those that its store still has."""
        self.is_closed = False
        self.outbox: RemoteMailboxes | None = None  # None without peers
        self.relatives: RemoteRelatives | None = None  # None without peers
        self._writer = writer
        self.delay_queue = delay_queue
        self._owner = owner
        self._tasks = tasks
        self._awaited = awaited
        self._mailboxes = writer.mailboxes
        self._shard = self._mailboxes.durable.shard
        self._backends = self._mailboxes.durable, self._mailboxes.memory
        self._queues: dict[SlotPair, TransferQueue] = {}
        self._local_queues: set[SlotPair] | None = None  # see `_load_local_queues`
        self._last_in: dict[bytes, int] = {}  # by LAST_IN key: numbers that are staged or stored
        self._objects = self._mailboxes.large_objects
        if self._shard is not None:
            self._mailboxes.timers.at(
                self._mailboxes.clock.monotonic_s(), self._resume, self._shard
            )
        else:
            RestoredTransfers(self._mailboxes, self._store).start()

    def close(self) -> None:
        """Ignore the replies that are still missing. The next leader repeats the requests."""
        self.is_closed = True
        if self.outbox is not None:
            self.outbox.close()
        if self.relatives is not None:
            self.relatives.close()
        for queue in list(self._queues.values()):
            queue.notify(_moving_error(), queue.last)

    # --- For handlers -----------------------------------------------------------------------------

    def is_remote(self, address: bytes) -> bool:
        """Return whether a mailbox is in another cluster."""
        return self.outbox is not None and self.outbox.is_remote(address)

    def check(
        self,
        source: Mailbox,
        addresses: Iterable[bytes],
        done: Done,
        missing: Definition | None = None,
        account: str = "",
        *,
        is_accepted: bool = False,
    ) -> None:
        """Find out whether `source` can send messages to these mailboxes, and call `done`.

        After a success, `stage` accepts messages for them, even if they become full meanwhile. If
        all of them exist in this partition, `done` is called at once.

        `missing` is for dead letters. Mailboxes that do not exist are created with this definition,
        and full ones accept the message. `account` is as in `Transfer`, and `is_accepted` as in
        `TransferCheck`.
        """
        if self._mailboxes.audit is not None:
            done = self._mailboxes.audit.bind(done)
        if self.outbox is not None:
            try:
                addresses = [
                    each
                    for each in addresses
                    if not self._check_remote(source, each, account, missing)
                ]
            except Mq9Error as failure:
                done(failure)
                return

        here: list[bytes] = []
        others: dict[SlotPair, list[bytes]] = {}
        for address in addresses:
            pair = self._pair(source.backend, source.slot, address)
            if pair is None:
                here.append(address)
            else:
                others.setdefault(pair, []).append(address)

        inquiry = TransferCheck(
            tuple(here), source.backend.is_memory, missing, is_accepted=is_accepted
        )

        def on_checked(failure: Mq9Error | None) -> None:
            if failure is None and others:
                self._check_others(others, done, inquiry)
            else:
                done(failure)

        try:
            for pair in others:
                self._check_queue(pair, account or source.definition.account)
        except Mq9Error as failure:
            done(failure)
        else:
            self._check_here(source.backend, here, inquiry, on_checked)

    def stage(self, source: Mailbox, transfer: Transfer) -> None:
        """Store the message with the open batch of `source`.

        Call this in an atomic block, after `check` and `hold`.
        """
        if self.outbox is not None and self.outbox.is_remote(transfer.address):
            # A subtask goes to the slot of its address first, where its notes arrive too.
            is_subtask = transfer.opening is not None and transfer.opening.ancestors
            if not is_subtask:
                self.outbox.stage(source, transfer)
                return
        pair = self._pair(source.backend, source.slot, transfer.address)
        if pair is None:
            self._store(source.backend, transfer)
            return
        if self._mailboxes.audit is not None:
            transfer = msgspec.structs.replace(transfer, actor=self._mailboxes.audit.actor)
        self._enqueue(pair, transfer, transfer.account or source.definition.account)

    def send_note(
        self, backend: StorageBackend, source: bytes, address: bytes, note: msgspec.Struct
    ) -> None:
        """Send a note (tasks/notes.py) in the open atomic block. The mailboxes need not exist."""
        transfer = Transfer(address, b"", b"", b"", note=msgspec.msgpack.encode(note))
        pair = self._pair(backend, backend.slot_of(source), address)
        if pair is None:
            self._store(backend, transfer)
        else:
            self._enqueue(pair, transfer, "")

    def send_note_to_peer(self, source: Mailbox, address: bytes, note: msgspec.Struct) -> None:
        """Like `send_note`, for another cluster. A link carries the note as a payload."""
        self.stage(source, Transfer(address, b"", b"", msgspec.msgpack.encode(note)))

    def _enqueue(self, pair: SlotPair, transfer: Transfer, account: str) -> None:
        """Stage an OUT row with the next number, and LAST_OUT. Sending follows the commit."""
        backend, queue = pair.backend, self._queue(pair)
        queue.last += 1
        queue.accounts[queue.last] = account
        queue.waiting.add(account)

        batch = backend.commit.batch
        out_key = pair.key(queue.last)
        batch.put(Table.TRANSFER, out_key, with_checksum(out_key, msgspec.msgpack.encode(transfer)))
        last_out_key = pair.key(0, Direction.LAST_OUT)
        last_out = pack_u64(queue.last)
        if queue.stream:
            last_out += pack_u64(queue.stream)
        batch.put(Table.TRANSFER, last_out_key, with_checksum(last_out_key, last_out))
        backend.commit.then(self._on_staged, queue, queue.last)

    def stage_later(self, offer: Offer) -> bool:
        """Admit and stage a message that follows from an earlier request.

        Returns False if the message is not permitted, or if the outbox has no capacity for it.
        """
        try:
            transfer = admit(self._mailboxes, offer).transfer()
            self._check_remote(offer.source, transfer.address, transfer.account)
        except Mq9Error:
            return False
        self.stage(offer.source, self.hold(offer.source, transfer))
        return True

    def after_arrival(self, source: Mailbox, slot: int, done: Done) -> None:
        """Call `done` when another slot has stored all messages that are staged for it now.

        If the slot cannot store them at present, `done` gets an error.
        """

        def on_committed(failure: Mq9Error | None) -> None:
            if failure is not None:
                done(failure)
            elif self.is_closed:
                done(_moving_error())
            else:
                queue.watches.append((queue.committed, done))
                self._activate(queue)

        queue = self._queue(SlotPair(source.backend, source.slot or 0, slot))
        source.backend.commit.then(on_committed)

    def when_delivered(self, source: Mailbox, address: bytes, done: Done) -> None:
        """Like `after_arrival` for the slot of a mailbox, but at once if nothing is on its way."""
        pair = self._pair(source.backend, source.slot, address)
        queue = None if pair is None else self._queues.get(pair)
        if pair is None or queue is None or not queue.accounts:
            done(None)
        else:
            self.after_arrival(source, pair.target, done)

    def other_slot(self, source: Mailbox, address: bytes) -> int | None:
        """Return the slot of a mailbox, or None if it gets messages in the commit of `source`."""
        pair = self._pair(source.backend, source.slot, address)
        return None if pair is None else pair.target

    def _pair(self, backend: StorageBackend, source: int | None, address: bytes) -> SlotPair | None:
        """Return the way from a slot to a mailbox, or None if a message is part of the commit."""
        if self._shard is None or source is None:
            return None
        pair = SlotPair(backend, source, self._slot_of(address))
        if pair.target in self._shard and pair not in self._load_local_queues():
            return None
        return pair

    def _load_local_queues(self) -> set[SlotPair]:
        """Return the pairs inside this partition between which messages still wait after a merge.

        Only the first call reads the store. `_send` removes a pair when its queue is empty.
        """
        if self._local_queues is None:
            shard = self._shard or range(0)
            sources = [(backend, source) for backend in self._backends for source in shard]
            self._local_queues = {
                pair
                for backend, source in sources
                for pair in waiting_pairs(backend, source, shard)
            }
        return self._local_queues

    def _check_remote(
        self, source: Mailbox, address: bytes, account: str, missing: Definition | None = None
    ) -> bool:
        """Return whether the mailbox is in another cluster.

        Raises an Mq9Error if it is, and the outbox cannot take a message for it.
        """
        if self.outbox is None or not self.outbox.is_remote(address):
            return False
        if missing is not None:
            raise error(
                "INVALID_REQUEST", reason="a mailbox for dead letters must be in this cluster"
            )
        self.outbox.check(source.backend, address, account or source.definition.account)
        return True

    def _slot_of(self, address: bytes) -> int:
        return slot_of(address, self._mailboxes.slots)

    def _check_here(
        self, backend: StorageBackend, addresses: list[bytes], inquiry: TransferCheck, done: Done
    ) -> None:
        """Check mailboxes of this partition, and call `done`.

        If one does not exist, an agent may have registered it. The check then asks the registry,
        and continues when the mailbox exists.
        """
        for index, address in enumerate(addresses):
            try:
                is_missing = self._mailboxes.lookup(address) is None
                if not is_missing:
                    self._check_target(backend, address, inquiry)
            except Mq9Error as failure:
                done(failure.with_traceback(None))  # Its frames lead to a caller that keeps it.
                return
            if is_missing:
                resume = partial(self._check_here, backend, addresses[index:], inquiry, done)
                self._await_target(address, inquiry, resume, done)
                return
        done(None)

    def _await_target(
        self, address: bytes, inquiry: TransferCheck, resume: Resume, fail: Done
    ) -> None:
        """Call `resume` when a missing mailbox exists, or `fail` if it cannot be created."""

        def give_up(failure: Mq9Error) -> None:
            self._awaited.remove(address, resume)
            fail(failure)

        def on_owner(owner: MailboxOwner | None) -> None:
            if not self._awaited.has(address, resume):
                return  # Another request has created the mailbox, and has resumed the check.
            try:
                if self.is_closed:
                    raise _moving_error()
                # Other protocols create mailboxes without resuming those that wait.
                if self._mailboxes.lookup(address) is None:
                    self._create_target(address, inquiry, owner)
            except Mq9Error as failure:
                give_up(failure)
            else:
                self._awaited.resume(address)

        self._awaited.add(address, resume)
        try:
            self._owner.find_mailbox_owner(address.decode("utf-8", "replace"), on_owner)
        except Mq9Error as failure:
            if not self._awaited.has(address, resume):
                raise  # The check has ended, and its callback has raised this.
            give_up(failure)

    def _create_target(
        self, address: bytes, inquiry: TransferCheck, owner: MailboxOwner | None
    ) -> None:
        """Create a missing mailbox, for its agent or from `inquiry.missing`. Raises an Mq9Error."""
        definition = (
            inquiry.missing if owner is None else self._mailboxes.definition_for(address, owner)
        )
        if definition is None:
            raise error("MAILBOX_NOT_FOUND", name=address.decode("utf-8", "replace"))
        if self._would_divert(address, definition):
            raise error("MAILBOX_EXISTS", name=f"{address.decode()} (the name of an agent)")
        self._mailboxes.create(address, definition, ignore_result, Principal(definition.account))

    def _check_target(
        self, backend: StorageBackend, address: bytes, inquiry: TransferCheck
    ) -> None:
        """Raise an Mq9Error unless a mailbox of this partition can take the messages."""
        mailbox = self._mailboxes.lookup(address)
        if mailbox is None:
            return
        if mailbox.backend is not backend:
            raise error(
                "INVALID_REQUEST", reason="a mailbox in memory and a durable one cannot be combined"
            )
        mailbox.check_takes_messages()
        if inquiry.is_accepted and mailbox.rules is None:
            self._writer.check_overdraft(mailbox, 0)
        elif inquiry.missing is None:
            # A dead letter needs no check, because it frees its space in the old mailbox.
            self._writer.check_capacity(mailbox, 0)

    def _would_divert(self, address: bytes, definition: Definition) -> bool:
        """Return whether a client has chosen the name of an agent for its dead letters.

        A mailbox with this address would get the mail of the agent.
        """
        is_chosen = definition.is_for_dead_letters and not address.endswith(b".dead")
        return is_chosen and self._owner.is_name_of_agent(address.decode())

    def _check_others(
        self, others: dict[SlotPair, list[bytes]], done: Done, inquiry: TransferCheck
    ) -> None:
        """Ask the leaders of the other slots. The first failure ends the check."""
        waiting = set(others)

        def on_reply(pair: SlotPair, failure: Mq9Error | None, _: bytes) -> None:
            if pair not in waiting:
                return
            waiting.discard(pair)
            if self.is_closed:
                failure = _moving_error()
            if failure is not None:
                waiting.clear()
            if not waiting:
                done(failure)

        for pair, addresses in others.items():
            body = msgspec.msgpack.encode(
                msgspec.structs.replace(inquiry, addresses=tuple(addresses))
            )
            self._owner.request_slot(pair.target, CHECK, body, partial(on_reply, pair))

    def _check_queue(self, pair: SlotPair, account: str) -> None:
        """Raise UNAVAILABLE unless the queue to another slot can take a message of the account."""
        if not self._queue(pair).waiting.has_capacity(account):
            raise error(
                "UNAVAILABLE",
                reason="too many messages are on their way to the broker of this mailbox",
            )

    # --- Objects ----------------------------------------------------------------------------------

    def hold(self, source: Mailbox, transfer: Transfer) -> Transfer:
        """Return the transfer with links of its own to its files (files.py).

        Call this for all messages of a change, and only then `stage` for each.
        """
        if transfer.files:
            transfer = msgspec.structs.replace(
                transfer, files=tuple([self._objects.hold(source, each) for each in transfer.files])
            )
        if transfer.link is None:
            return transfer
        # The session of a task can be in another cluster, which cannot read files of this one.
        if self.is_remote(transfer.address):
            return msgspec.structs.replace(
                transfer, header=without_object(transfer.header), link=None
            )
        return msgspec.structs.replace(transfer, link=self._objects.hold(source, transfer.link))

    def send_hold(
        self, backend: StorageBackend, slot: int | None, link: ObjectLink, change: int
    ) -> None:
        """Tell the slot of an object that a hold changes: `change` is HOLD_BEGINS or HOLD_ENDS."""
        pair = self._pair(backend, slot, link.address)
        if pair is None:
            self._objects.on_hold(backend, link, change)
        else:
            self._enqueue(
                pair, Transfer(link.address, b"", b"", b"", link=link, hold_change=change), ""
            )

    def find_object(
        self,
        backend: StorageBackend,
        inquiry: ObjectInquiry,
        done: Callable[[Mq9Error | None, ObjectReply], None],
    ) -> None:
        """Run `find_object_here` in the slot of the object, and pass its result to `done`."""

        def on_reply(failure: Mq9Error | None, body: bytes) -> None:
            if self.is_closed:
                failure = _moving_error()
            if failure is None:
                done(None, msgspec.msgpack.decode(body, type=ObjectReply))
            else:
                done(failure, ObjectReply())

        slot = self._slot_of(inquiry.address)
        # If the message may wait in a queue, the upload must be kept until it arrives. Only a
        # request does that: see `_on_object_inquiry`.
        is_here = self._shard is None or (slot in self._shard and not self._load_local_queues())
        is_link_enough = inquiry.link is not None and not inquiry.is_searched
        if is_here or is_link_enough:
            done(None, self.find_object_here(backend, inquiry))
            return
        audit = self._mailboxes.audit
        body = msgspec.msgpack.encode(TransferCheck((), backend.is_memory, about=inquiry))
        self._owner.request_slot(
            slot, CHECK, body, on_reply if audit is None else audit.bind(on_reply)
        )

    def find_object_here(self, backend: StorageBackend, inquiry: ObjectInquiry) -> ObjectReply:
        """Return the object for a new message. Raises MAILBOX_NOT_FOUND or OBJECT_NOT_FOUND."""
        link = inquiry.link
        if inquiry.is_shared:
            link = self._objects.find_any(backend, inquiry.address, inquiry.digest, inquiry.parts)
        elif link is None:
            mailbox = self._mailboxes.find(inquiry.address, None)
            idempotency_id = inquiry.idempotency_id
            if idempotency_id and self._writer.ids.find(mailbox, idempotency_id) is not None:
                return ObjectReply()  # The message is a duplicate, and needs no object.
            link = self._objects.find_upload(mailbox, inquiry.digest, inquiry.parts)
        beginning = self._objects.beginning(backend, link) if inquiry.is_searched else b""
        return ObjectReply(link, beginning)

    def _on_object_inquiry(
        self, backend: StorageBackend, inquiry: ObjectInquiry, done: ReplyDone
    ) -> None:
        """Reply to `find_object`. An upload is closed, so that it waits for its message."""
        found = self.find_object_here(backend, inquiry)
        is_upload = inquiry.link is None and not inquiry.is_shared
        with backend.commit.atomic():
            if is_upload and found.link is not None:
                self._objects.close(self._mailboxes.find(inquiry.address, None).backend, found.link)
            backend.commit.then(done, msgspec.msgpack.encode(found))

    # --- Sending ----------------------------------------------------------------------------------

    def _queue(self, pair: SlotPair) -> TransferQueue:
        """Return the queue between two slots, which is loaded on its first use."""
        queue = self._queues.get(pair)
        if queue is None:
            queue = self._queues[pair] = self._load_queue(pair)
        return queue

    def _load_queue(self, pair: SlotPair) -> TransferQueue:
        """Read a queue from the store. Nothing is staged for it yet, so all rows are committed."""
        store, row_key = pair.backend.store, pair.key(0, Direction.LAST_OUT)
        row = store.get(Table.TRANSFER, row_key)
        waiting = Shares(TRANSFERS_WAITING_MAX)
        if row is None:
            stored_last = 0
            # The lowest bit is set because the stream 0 means durable mailboxes.
            stream = (secrets.randbits(63) | 1) if pair.backend.is_memory else 0
        else:
            value = verified_payload(row_key, row)
            stored_last, stream = unpack_u64(value[:8]), int.from_bytes(value[8:])
            start, stop = pair.key(0), pair.key(stored_last + 1)
            out_keys = store.keys(Table.TRANSFER, start, stop, TRANSFERS_WAITING_MAX)
            waiting.add("", len(out_keys))  # Their accounts are not known.
        last = max(stored_last, self._mailboxes.clock.wall_ms() << _TIME_SHIFT)
        return TransferQueue(pair, stream, last=last, committed=last, waiting=waiting)

    def _resume(self, sources: range) -> None:
        """Send the messages that were left when the partition opened, one slot per iteration."""
        if len(sources) > 1:
            self._mailboxes.timers.at(
                self._mailboxes.clock.monotonic_s(), self._resume, sources[1:]
            )
        for backend in self._backends:
            for pair in waiting_pairs(backend, sources[0], range(self._mailboxes.slots)):
                self._activate(self._queue(pair))

    def _on_staged(self, failure: Mq9Error | None, queue: TransferQueue, number: int) -> None:
        """Start to send a message whose commit has returned, or forget it if the commit failed."""
        if failure is None:
            queue.committed = number
            self._activate(queue)
        else:
            queue.end(number)

    def _activate(self, queue: TransferQueue) -> None:
        """Send the queue's messages in the next iteration, when the whole commit is done."""
        if not queue.is_active:
            queue.is_active = True
            self._mailboxes.timers.at(self._mailboxes.clock.monotonic_s(), self._send, queue)

    def _send(self, queue: TransferQueue) -> None:
        """Send the next committed messages. A queue never has more than one open request."""
        pair = queue.pair
        start, stop = pair.key(queue.delivered + 1), pair.key(queue.committed + 1)
        limit = 1 if queue.failures else TRANSFER_MESSAGES_MAX
        rows = pair.backend.store.scan(Table.TRANSFER, start, stop, limit, TRANSFER_BYTES_MAX)
        if self.is_closed or not rows:
            queue.is_active = False
            if not queue.accounts:  # Nothing is staged either, so the queue is empty.
                self._load_local_queues().discard(pair)
            queue.notify(None, queue.last)
            return

        # The rows contain encoded transfers, which go into the `TransferBatch` without decoding.
        transfers: list[tuple[int, msgspec.Raw]] = []
        for row_key, row in rows:
            try:
                _, _, _, number = unpack_transfer_key(row_key)
                transfers.append((number, msgspec.Raw(verified_payload(row_key, row))))
            except StorageError as failure:
                if self._is_intact_elsewhere(failure):
                    self._retry_later(queue, failure)
                    return
        body = msgspec.msgpack.encode((pair.source, queue.stream, transfers))
        keys = [row_key for row_key, _ in rows]
        self._owner.request_slot(pair.target, STORE, body, partial(self._on_reply, queue, keys))

    def _on_reply(
        self, queue: TransferQueue, keys: list[bytes], failure: Mq9Error | None, _: bytes
    ) -> None:
        """Delete the rows that the target has stored, and send the next ones."""
        if self.is_closed:
            return
        if failure is not None:
            self._retry_later(queue, failure)
            return
        queue.failures = 0
        queue.delivered = unpack_transfer_key(keys[-1])[3]
        for row_key in keys:
            queue.end(unpack_transfer_key(row_key)[3])
            queue.pair.backend.commit.batch.delete(Table.TRANSFER, row_key)
        queue.pair.backend.commit.then(ignore_result)
        queue.notify(None, queue.delivered)
        self._send(queue)

    def _retry_later(self, queue: TransferQueue, failure: Mq9Error) -> None:
        queue.failures += 1
        if queue.failures == 1:
            log.warning(
                "messages from slot %d to slot %d wait, will retry: %s",
                queue.pair.source,
                queue.pair.target,
                failure.code,
            )
        pause_s = min(queue.failures * _RETRY_S, _RETRY_S_MAX)
        self._mailboxes.timers.at(self._mailboxes.clock.monotonic_s() + pause_s, self._send, queue)
        reason = "earlier messages have not reached the other mailbox yet, retry"
        queue.notify(error("UNAVAILABLE", reason=reason), queue.last)

    def _is_intact_elsewhere(self, failure: StorageError) -> bool:
        """Report a corrupt record, and return whether another broker has an intact copy.

        That broker will then lead the slot. Otherwise the message is counted as lost.
        """
        self._mailboxes.events.on_corruption(failure)
        if self._mailboxes.events.has_intact_replica():
            return True
        log.error("a message on its way to another mailbox is lost: %s", failure.text)
        self._mailboxes.counters.transfers_dropped += 1
        return False

    # --- Receiving --------------------------------------------------------------------------------

    def on_check(self, body: bytes, done: ReplyDone) -> None:
        """Handle a CHECK: the leader of another slot wants to send messages to mailboxes here."""
        inquiry = _inquiries.decode(body)
        backend = self._mailboxes.memory if inquiry.is_memory else self._mailboxes.durable
        if inquiry.about is not None:
            self._on_object_inquiry(backend, inquiry.about, done)
            return

        def on_checked(failure: Mq9Error | None) -> None:
            if failure is not None:
                done(failure, b"")
            else:  # The mailbox itself may not be durable yet.
                backend.commit.then(lambda failure: done(failure, b""))

        self._check_here(backend, list(inquiry.addresses), inquiry, on_checked)

    def on_store(self, body: bytes, done: ReplyDone) -> None:
        """Handle a STORE: store the messages that are new, and reply when they are durable."""
        batch = _batches.decode(body)
        backend = self._mailboxes.memory if batch.stream else self._mailboxes.durable
        has_space = backend.is_writable or self._mailboxes.capacity.has_storage_overdraft(
            backend, "", len(body)
        )
        # Holds and notes are accepted without space, because they can free some.
        if not (has_space or all(each.hold_change or each.note for _, each in batch.transfers)):
            raise backend.refuse()
        if not batch.transfers:  # All rows were corrupt at the source.
            done(None, b"")
            return

        target = self._slot_of(batch.transfers[0][1].address)
        row_key = transfer_key(target, Direction.LAST_IN, batch.source, batch.stream)
        last = last_before = self._read_last_in(backend, row_key)
        problem: StorageError | None = None
        with backend.commit.atomic():
            for number, transfer in batch.transfers:
                if number <= last:
                    continue  # The source has repeated a request.
                try:
                    self._store(backend, transfer)
                except StorageError as failure:
                    problem = failure  # The source repeats this message and those after it.
                    break
                last = number
            if last > last_before:
                self._last_in[row_key] = last
                backend.commit.batch.put(
                    Table.TRANSFER, row_key, with_checksum(row_key, pack_u64(last))
                )
            backend.commit.then(self._on_stored, row_key, problem, done)

    def _read_last_in(self, backend: StorageBackend, row_key: bytes) -> int:
        """Return the last number that is staged or stored from a source; 0 if there is none."""
        last = self._last_in.get(row_key)
        if last is None:
            row = backend.store.get(Table.TRANSFER, row_key)
            last = self._last_in[row_key] = (
                unpack_u64(verified_payload(row_key, row)) if row is not None else 0
            )
        return last

    def _on_stored(
        self,
        failure: Mq9Error | None,
        row_key: bytes,
        problem: StorageError | None,
        done: ReplyDone,
    ) -> None:
        if failure is not None:
            self._last_in.pop(row_key, None)  # The store has the number that is valid now.
        done(failure or problem, b"")

    def _store(self, backend: StorageBackend, transfer: Transfer) -> None:
        """Apply a transfer with the open batch: the change of a hold, a note, or a message."""
        link = transfer.link
        if link is not None and transfer.hold_change:
            self._objects.on_hold(backend, link, transfer.hold_change)
        elif self.relatives is not None and self.is_remote(transfer.address):
            self.relatives.on_transfer(transfer)
        elif transfer.note:
            try:
                self._tasks.on_note(backend, transfer.address, transfer.note)
            except StorageError as failure:
                if self._is_intact_elsewhere(failure):
                    raise
        elif not self._store_message(backend, transfer):
            # No message takes over the links, so their holds must end.
            for each in filter(None, (link, *transfer.files)):
                self.send_hold(backend, self._slot_of(transfer.address), each, HOLD_ENDS)

    def _store_message(self, backend: StorageBackend, transfer: Transfer) -> bool:
        """Stage the message of a transfer, with the link to its file and with its task.

        Returns False if the message is a duplicate, or if its mailbox was removed after the check.
        """
        try:
            mailbox = self._mailboxes.lookup(transfer.address)
        except StorageError as failure:
            if self._is_intact_elsewhere(failure):
                raise
            return False
        if mailbox is None or mailbox.backend is not backend or mailbox.definition.stream:
            self._mailboxes.counters.transfers_dropped += 1
            return False

        message = from_transfer(transfer)
        # The delay queue returns a negative id, or 0 for a duplicate. The writer returns None, and
        # advances `last_id` unless the message is a duplicate.
        accept = self.delay_queue.accept if transfer.delay_ms else self._writer.accept
        last_id_before = mailbox.last_id
        try:
            opens_task = transfer.opening is not None
            if opens_task and self._tasks.is_task_id_held(mailbox, transfer.idempotency_id):
                return False
            delayed_id = accept(mailbox, message)
        except StorageError as failure:
            # The row of its key or of its idempotency id is corrupt, so store it without these.
            self._mailboxes.report_corruption(mailbox, failure)
            without_keys = msgspec.structs.replace(transfer, key=b"", idempotency_id=b"")
            delayed_id = accept(mailbox, from_transfer(without_keys))

        has_new_id = mailbox.last_id != last_id_before
        if has_new_id and self._mailboxes.audit is not None:
            self._mailboxes.audit.add_transfer(mailbox, transfer)
        if not (delayed_id or has_new_id):
            return False
        if transfer.link is not None:
            link_key = message_link_key(mailbox.id, delayed_id or mailbox.last_id)
            self._objects.attach(mailbox, link_key, transfer.link)
        if transfer.opening is not None or transfer.receipt is not None:
            self._tasks.on_task_received(transfer, mailbox, delayed_id or mailbox.last_id)
        return True


def _moving_error() -> Mq9Error:
    """Return the error for a request that was still open when the partition closed."""
    return error("UNAVAILABLE", reason="the mailbox is moving to another broker")
