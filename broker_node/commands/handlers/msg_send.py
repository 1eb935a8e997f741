"""MSG.SEND.{address}: store a message, and reply with its id once it is durable.

`handle` takes one message with any options. `SendBurst` and `MixedSendBurst` are shortcuts for
consecutive messages without options, which they store without a `Request` for each. `SendBurst`
also takes the options with `Trait.BURST`. `_store_as_burst` gives a single one the same shortcut.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, Final

import msgspec
from msgspec.structs import replace

from broker_node.access.rules.principal import NO_ACTOR
from broker_node.base.loop_hooks import Cancellable
from broker_node.base.loops import SEND_REPLY
from broker_node.base.subjects import FROM_PEER, ROUTED_PREFIX, SEND_PREFIX
from broker_node.commands.content import prepare_session_copy
from broker_node.commands.quarantine import admit_or_hold, create_quarantines
from broker_node.commands.references import attach_upload, find_input_files
from broker_node.commands.request import Request, RequestBurst, Route, id_owner
from broker_node.commands.routing.need import CHOICE
from broker_node.commands.signal_with_start import on_sent, send_with_signal, take_signal
from broker_node.mailbox.model import Mailbox, RoutingChoice
from broker_node.mailbox.tasks.input_checks import digests_of
from broker_node.mailbox.tasks.labels import is_chosen
from broker_node.mailbox.tasks.notes import Signal
from broker_node.mailbox.writing.admission import CLIENT, RELAYED, NewMessage, Offer, admit, prepare
from broker_node.mailbox.writing.delay_queue import delay_fields
from broker_node.mailbox.writing.mixed_sends import BurstSender, may_take
from broker_node.mailbox.writing.writer import DELAYED_ID, SendDone
from broker_node.partitions.partition import Partition
from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import USUAL_SEND, value, without
from mq9.protocol.input_digest import DIGEST_HEADER, USE_EXISTING_HEADER
from mq9.protocol.options import IN_MEMORY, NEW_TASK, SendOptions, Trait, has_only_trait
from mq9.protocol.reason import short_reason
from mq9.protocol.replies import success

# The replies to the first part of a burst wait for the other parts: this many times as long as the
# first part took, up to a maximum. A forwarded part also waits in the queues of a link and of
# another broker, so it usually needs two or three times as long.
_WAIT_FACTOR: Final = 4
_WAIT_S_MAX: Final = 0.1
_fits_burst: Final = has_only_trait(Trait.BURST)


def handle(request: Request) -> None:
    """Store the payload as a message. The mq9-* headers are its options.

    Reply: `{error, msg_id, duplicate?}`, and for a task also `{task, generation}`. A delayed
    message has the msg_id -1 and `delay_id`. A quarantined message has -1 and `quarantined`.
    """
    mailbox = request.mailbox()
    if not _store_as_burst(request, mailbox):
        _prepare_and_send(request, mailbox)


def _prepare_and_send(request: Request, mailbox: Mailbox) -> None:
    """Read the options of a message, find what they refer to, and continue with `_send`."""
    partition, header = request.partition, request.header
    mailboxes = partition.mailboxes
    origin = RELAYED if request.subject.startswith(FROM_PEER) else CLIENT
    offer = Offer(
        origin,
        mailbox,
        mailbox.address,
        header,
        request.reply_to,
        request.payload,
        author=request.author,
        request=request,
    )
    if request.subject.startswith(ROUTED_PREFIX):  # AGENT.SEND has chosen this mailbox.
        offer.choice = msgspec.json.decode(value(header, CHOICE), type=RoutingChoice)
        offer.header = without(header, CHOICE)
    options = prepare(mailboxes, offer)
    if origin is RELAYED and options.context_bytes:  # The context replaces the request for it.
        offer.header = without(offer.header, "mq9-context")
    if options.task_group:
        if options.alternatives:
            raise error(
                "INVALID_HEADER",
                name="mq9-alternatives",
                reason="the tasks of a group stay in one mailbox",
            )
        # The index of the task in its group serves as its idempotency id.
        offer.options = options = replace(options, idempotency_id=b"")
    elif options.is_imported and not options.context_bytes:
        offer.options = options = replace(options, session=b"")

    signal = take_signal(request, offer) if options.signal else None
    names_task = options.task == NEW_TASK and is_chosen(options.idempotency_id)
    offer.options = options = _take_digests(request, offer, names_task=names_task)
    if names_task:
        # An id that the caller has chosen identifies a task, which may exist already.
        done = partial(_on_sent, request) if signal is None else partial(on_sent, request, signal)
        if partition.sends.reply_if_taken(mailbox, options, done):
            return

    # A duplicate stores nothing, so it needs neither its object nor its files, and is exempt from
    # the content policy.
    if options.reference:
        offer.is_exempt = not attach_upload(request, offer)
    if options.files and not offer.is_exempt:
        idempotency_id = options.idempotency_id
        is_duplicate = idempotency_id and partition.writer.ids.find(mailbox, idempotency_id)
        if not is_duplicate:
            find_input_files(request, offer, partial(_send, request, offer, signal))
            return
    _send(request, offer, signal)


def _take_digests(request: Request, offer: Offer, *, names_task: bool) -> SendOptions:
    """Return the options with the digests of the input, and remove the headers about them.

    These headers concern only this SEND, so a reader must not pass them on with another payload.
    """
    options, header = offer.options, offer.header
    has_headers = options.input_digests or options.uses_existing
    if not (names_task or has_headers):
        return options
    level = request.partition.feature_level
    digests = digests_of(options.idempotency_id, header, offer.payload, level)
    if has_headers:
        offer.header = without(header, DIGEST_HEADER, USE_EXISTING_HEADER)
    return replace(options, input_digests=digests)


def _store_as_burst(request: Request, mailbox: Mailbox) -> bool:
    """Stage a message without options as a burst of one, which is quicker than the full path.

    Returns False, and changes nothing, if the message needs that path.
    """
    only_id = USUAL_SEND.fullmatch(request.header)
    if request.header and only_id is None:
        return False
    broker, subject = request.broker, request.subject
    is_examined = broker.audit is not None or broker.access.checks is not None
    # A forwarded SEND has become a request only because `MixedSends` did not take it.
    if is_examined or request.is_remote or not subject.startswith(SEND_PREFIX):
        return False
    if not may_take(mailbox):
        return False
    owner = id_owner(request.author)
    # A burst would write the row of a repeated id again, and a duplicate must need no commit.
    if only_id is not None and request.partition.writer.ids.find(mailbox, owner + only_id[1]):
        return False
    # The request is its own target, because it has passed the gate.
    sender = BurstSender({subject: request}.get, request.command, owner, NO_ACTOR)
    burst = [Publish(subject, request.reply_to, request.header, request.payload)]
    done = partial(_on_stored_as_burst, request)
    return broker.cluster.mixed_sends.send_part(burst, sender, done) == 1


def _on_stored_as_burst(
    request: Request, failure: Mq9Error | None, msg_ids: list[int], _: list[Publish]
) -> None:
    if failure is None:
        request.respond(SEND_REPLY % msg_ids[0])
    else:
        request.fail(failure)


def _send(request: Request, offer: Offer, signal: Signal | None) -> None:
    """Admit a prepared message, and give it to the writer that its options need."""
    partition, mailbox, options = request.partition, offer.source, offer.options
    mailboxes = partition.mailboxes
    message: NewMessage | None
    if mailboxes.access.checks is None:  # Without a content policy, there is no quarantine.
        message = admit(mailboxes, offer)
    else:
        message = _admit_or_hold(request, offer)
        if message is None:
            return
    if signal is not None:
        send_with_signal(request, message, signal)
    elif message.letter is not None:
        send = partial(partition.sends.send, mailbox, message, partial(_on_sent, request))
        create_quarantines(request, mailbox, [message], send)
    elif options.task or options.session:
        # `open_task` is a shortcut for a message that only opens a task.
        if not partition.sends.open_task(mailbox, message, request.finish):
            partition.sends.send(mailbox, message, partial(_on_sent, request))
    elif options.reference:
        with mailbox.backend.commit.atomic():
            partition.sends.stage(mailbox, message, partial(_on_stored, request))
    else:
        store(request, mailbox, message, partial(_on_stored, request))


def _admit_or_hold(request: Request, offer: Offer) -> NewMessage | None:
    """Admit a message under the content policy. Returns None if the request ends another way.

    Either the message goes to a quarantine, or it violates the policy and belongs to a task group.
    Then it becomes a rejected task, because the group would otherwise wait for it for ever.
    """
    # The broker's own tasks, such as questions for the judge, cannot wait for a review.
    offer.can_hold_task = request.author is not None
    if offer.options.task not in (b"", NEW_TASK):
        prepare_session_copy(request, offer, offer.options.task)
    try:
        return admit_or_hold(request, offer)
    except Mq9Error as failure:
        if not offer.options.task_group or failure.code != "POLICY_VIOLATION":
            raise
        request.partition.sends.reject_member(
            offer.source, offer.options, short_reason(failure.text), partial(_on_sent, request)
        )
        return None


def store(request: Request, mailbox: Mailbox, message: NewMessage, done: SendDone) -> None:
    """Store a message that has no task, session or file. Raises an Mq9Error before any change.

    `done` gets the negative delay id of a delayed message.
    """
    partition = request.partition
    writer = partition.delay_queue if message.options.delay_ms else partition.writer
    if message.options.storage != IN_MEMORY:
        writer.send(mailbox, message, done)
        return
    reply_once, previous_id = _EarlyReply(done), mailbox.last_id
    delay_id = writer.send(mailbox, message, reply_once)
    # A duplicate gets no new id, and its reply comes from the writer.
    if delay_id or mailbox.last_id > previous_id:
        request.is_read = False  # The sender accepts that a failure can undo this reply.
        reply_once(None, delay_id or mailbox.last_id, False)


class _EarlyReply:
    """The callback of a message that may be lost with the broker, whose reply needs no commit.

    `store` calls it when the message is staged, and the writer calls it again after the commit.
    """

    def __init__(self, done: SendDone) -> None:
        self._done: SendDone | None = done

    def __call__(self, failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
        """Pass on the first result, and ignore the second."""
        done, self._done = self._done, None
        if done is not None:
            done(failure, msg_id, duplicate)


class SendBurst(RequestBurst):
    """Consecutive SENDs of one client to one mailbox."""

    __slots__ = ()

    # A batch of messages with options ends after so many, which take about 2 ms. The rest of the
    # burst can then wait for the client's next slice. None: no limit.
    admitted_max: ClassVar[int | None] = 64

    def _stage(self, partition: Partition, burst: list[Publish]) -> int:
        mailbox = self.mailbox(partition)
        count = partition.writer.send_burst(mailbox, burst, self.id_owner, self._on_stored)
        if not count:
            messages = self._admit_each(partition, mailbox, burst[: self.admitted_max])
            count = partition.writer.send_admitted(mailbox, burst, messages, self._on_stored)
        return self._on_staged(burst[:count])

    def _admit_each(
        self, partition: Partition, mailbox: Mailbox, burst: list[Publish]
    ) -> Iterator[NewMessage]:
        """Admit the first messages, up to one that needs `handle`. Raises an Mq9Error.

        `Broker.process_burst` has ended the burst where the content policy finds anything.
        """
        mailboxes, address = partition.mailboxes, mailbox.address
        for sent in burst:
            if len(sent.header) > HEADERS_BYTES_MAX:
                return
            offer = Offer(
                CLIENT, mailbox, address, sent.header, sent.reply, sent.payload, self.author
            )
            if not _fits_burst(prepare(mailboxes, offer)):
                return
            offer.is_exempt = True
            yield admit(mailboxes, offer)

    def reply(self, burst: list[Publish], first_id: int) -> None:
        """Add the stored messages to the histogram of durations, and send their replies."""
        self.broker.counters.send_seconds.add(
            self.broker.clock.monotonic_s() - self.started_s, len(burst)
        )
        self.client.reply_to_sends(burst, first_id)


@dataclass(slots=True)
class MixedSendBurst(RequestBurst):
    """Consecutive SENDs of one client to different mailboxes.

    In a cluster, each shard stores its *part* of the burst at another moment. A busy client
    answers each reply with a new request, so separate writes of the replies would make its bursts
    shorter and shorter. Therefore the replies to the earlier parts are queued in the connection,
    and flushed with the last part, or after a limited time (docs/design/core.md#bursts).
    """

    # The number of messages for which the queued replies wait. The end of the wait sets it to 0,
    # so that later parts, which make it negative, are written at once.
    _awaited: int = field(default=0, init=False)
    _timer: Cancellable | None = field(default=None, init=False)  # It ends the wait.

    def process(self, partition: Partition, burst: list[Publish]) -> int:
        """Stage the burst without a common audit event, because each message gets its own."""
        return self._stage(partition, burst)

    def _stage(self, partition: Partition, burst: list[Publish]) -> int:
        find_route = self.broker.known_routes(self.client).get
        sender = BurstSender(find_route, self.route.command, self.id_owner, self.client.actor)
        count = self.broker.cluster.mixed_sends.send(burst, sender, self._on_all_stored)
        self.broker.counters.commands += count
        self._awaited += count
        return count

    def on_forwarded(self, count: int) -> None:
        """Wait for forwarded messages too. Each returns in `on_part_stored` or `requests`."""
        self._awaited += count

    def on_part_stored(self, part: list[Publish], ids: list[int]) -> None:
        """Reply to the messages that one shard has stored, or queue the replies."""
        needed_s = self.broker.clock.monotonic_s() - self.started_s
        self.broker.counters.send_seconds.add(needed_s, len(part))
        self._awaited -= len(part)
        if self._awaited <= 0:
            self.client.reply_to_sends(part, ids)
            if self._timer is not None:
                self._stop_waiting()
            return
        self.client.queue_replies(part, ids)
        if self._timer is None:
            wait_s = min(_WAIT_FACTOR * needed_s, _WAIT_S_MAX)
            self._timer = self.broker.hooks.call_later(wait_s, self._on_wait_over)

    def requests(self, burst: list[Publish]) -> Iterator[Request]:
        """Let these messages continue alone. Later parts do not wait for them."""
        self._awaited -= len(burst)
        return RequestBurst.requests(self, burst)

    def _on_wait_over(self) -> None:
        self._stop_waiting()
        self.client.flush()

    def _stop_waiting(self) -> None:
        assert self._timer is not None
        self._timer.cancel()
        self._awaited, self._timer = 0, None

    def _on_all_stored(
        self, failure: Mq9Error | None, ids: list[int], burst: list[Publish]
    ) -> None:
        if failure is None:
            self.report_if_slow(len(burst))
            self.on_part_stored(burst, ids)
            return
        for request in self.requests(burst):
            request.fail(failure)

    def _target_of(self, message: Publish) -> tuple[Route, int]:
        known_route = self.broker.known_routes(self.client).get(message.subject)
        route = known_route or self.broker.route(message.subject)
        slot, _ = self.broker.find_partition(route.argument)
        return route, slot


def _on_sent(request: Request, failure: Mq9Error | None, fields: dict[str, Any]) -> None:
    """Reply to a SEND whose result is a set of fields, such as that of a task."""
    if request.event is not None and "duplicate" in fields:
        request.event.set_duplicate(fields["msg_id"])
    request.finish(failure, success(**fields))


def _on_stored(request: Request, failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
    """Reply to a SEND whose result is an id. Formatting it directly saves the JSON encoder."""
    if failure is not None:
        request.fail(failure)
    elif msg_id < DELAYED_ID:  # The writer has passed the negative delay id of a delayed message.
        fields = delay_fields(msg_id)
        _on_sent(request, None, fields | {"duplicate": True} if duplicate else fields)
    elif duplicate:
        if request.event is not None:
            request.event.set_duplicate(msg_id)
        request.respond(b'{"error":"","msg_id":%d,"duplicate":true}' % msg_id)
    else:
        request.respond(SEND_REPLY % msg_id)
