"""MSG.SEND.{address}: store a message, and reply with its id once it is durable."""

from __future__ import annotations

from functools import partial
from typing import Any

from broker_node.base.loops import SEND_REPLY
from broker_node.base.subjects import FROM_PEER
from broker_node.commands.content import screen_send
from broker_node.commands.references import link_of_send
from broker_node.commands.request import Request, RequestRun, Route
from broker_node.mailbox.model import Mailbox, Transfer
from broker_node.mailbox.writing.delay_queue import delay_fields
from broker_node.mailbox.writing.mixed_sends import Sender
from broker_node.mailbox.writing.writer import DELAYED_ID, SendDone
from broker_node.partition import Partition
from mq9.errors import Mq9Error, error
from mq9.features import DELAY_IDS, TASK_GROUPS
from mq9.nats.frames import Publish
from mq9.protocol.headers import IN_MEMORY, NO_OPTIONS, SendOptions, cleaned
from mq9.protocol.reason import short_reason
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """The mq9-* headers are options. Reply: `{error, msg_id, duplicate?}`, and for tasks `{task, generation}`; a delayed
    message has the msg_id -1 and `delay_id`; one in quarantine has -1 and `quarantined`."""
    partition = request.partition
    mailbox = request.mailbox()
    header, options = request.header, NO_OPTIONS
    if header:
        options = request.options()
        if options.needs_cleaning and not request.subject.startswith(FROM_PEER):
            header = cleaned(header)
        if options.task_group:
            options = _member_options(partition, options)
        elif options.is_imported and not options.context_bytes:
            options = options._replace(session=b"")
    link, beginning = link_of_send(request, mailbox, options, header) if options.reference else (None, b"")
    if request.broker.access.checks is not None and (link is not None or not options.reference):
        screened = _screen(request, mailbox, options, header, beginning)
        if screened is None:
            return
        options, header = screened
    if header and (options.task or options.session):
        partition.check_tasks()
        if options.delay_ms:
            partition.check_level(DELAY_IDS, "delayed tasks")
        partition.check_storage(mailbox, options)
        account = request.author.name if request.author is not None else ""
        message = Transfer(mailbox.address, header, request.reply_to, request.payload, account=account, link=link)
        if not partition.sends.open_task(mailbox, options, message, request.author, request.finish):
            partition.sends.send(mailbox, options, message, request.author, partial(_on_sent, request))
    elif options.reference:
        partition.check_storage(mailbox, options)
        message = Transfer(mailbox.address, header, request.reply_to, request.payload, link=link)
        with mailbox.backend.commit.atomic():
            partition.sends.stage(mailbox, options, message, partial(_on_stored, request))
    else:
        _store(request, mailbox, options, header, request.reply_to, partial(_on_stored, request))


def _member_options(partition: Partition, options: SendOptions) -> SendOptions:
    """The options for a task of a task group. Its index is its idempotency id."""
    partition.check_level(TASK_GROUPS, "task groups")
    if options.alternatives:
        raise error("INVALID_HEADER", name="mq9-alternatives", reason="the tasks of a group stay in one mailbox")
    return options._replace(idempotency_id=b"")


def _screen(
    request: Request, mailbox: Mailbox, options: SendOptions, header: bytes, beginning: bytes
) -> tuple[SendOptions, bytes] | None:
    """`screen_send`. A message for a task group that violates the content policy becomes a rejected task."""
    try:
        return screen_send(request, mailbox, options, header, request.reply_to, beginning)
    except Mq9Error as failure:
        if not options.task_group or failure.code != "POLICY_VIOLATION":
            raise
        request.partition.sends.reject_member(mailbox, options, short_reason(failure.text), partial(_on_sent, request))
        return None


def store(request: Request, mailbox: Mailbox, options: SendOptions, header: bytes, reply: bytes, done: SendDone) -> None:
    """Store a message that belongs to no task and no session. Raises an Mq9Error before any change."""
    if options.reference:
        raise error("INVALID_HEADER", name="mq9-object", reason="use the SEND of the current protocol")
    _store(request, mailbox, options, header, reply, partial(_without_delay_id, done) if options.delay_ms else done)


def _without_delay_id(done: SendDone, failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
    done(failure, max(msg_id, DELAYED_ID), duplicate)


def _store(request: Request, mailbox: Mailbox, options: SendOptions, header: bytes, reply: bytes, done: SendDone) -> None:
    """`store`, but `done` gets the negative delay id of a delayed message."""
    partition, payload = request.partition, request.payload
    if options.storage:
        partition.check_storage(mailbox, options)
    send = partition.delay_queue.send if options.delay_ms else partition.writer.send
    if options.storage != IN_MEMORY:
        send(mailbox, options, header, reply, payload, done)
        return
    early, last_id = _EarlyReply(done), mailbox.last_id
    delayed = send(mailbox, options, header, reply, payload, early)
    if delayed or mailbox.last_id > last_id:  # otherwise, the message is a duplicate
        early(None, delayed or mailbox.last_id, False)


class _EarlyReply:
    """The `done` of a message that may be lost with the broker: the reply does not wait for the disk."""

    def __init__(self, done: SendDone) -> None:
        self._done: SendDone | None = done

    def __call__(self, failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
        """The first result counts."""
        done, self._done = self._done, None
        if done is not None:
            done(failure, msg_id, duplicate)


class SendRun(RequestRun):
    """Consecutive SENDs of one client to one mailbox."""

    __slots__ = ()

    def _stage(self, partition: Partition, run: list[Publish]) -> int:
        mailbox = self.mailbox(partition)
        return self._on_staged(run[: partition.writer.send_run(mailbox, run, self.id_owner, self._on_stored)])

    def reply(self, run: list[Publish], first_id: int) -> None:
        """The messages are stored."""
        self.broker.counters.send_seconds.add(self.broker.clock.monotonic_s() - self.started_s, len(run))
        self.client.reply_to_sends(run, first_id)


class MixedSendRun(RequestRun):
    """Consecutive SENDs of one client to different mailboxes."""

    __slots__ = ()

    def process(self, partition: Partition, run: list[Publish]) -> int:
        """The audit log gets an event for each message."""
        return self._stage(partition, run)

    def _stage(self, partition: Partition, run: list[Publish]) -> int:
        find = self.broker.known_routes(self.client).get
        sender = Sender(find, self.route.command, self.id_owner, self.client.actor)
        count = self.broker.mixed_sends.send(run, sender, self._on_all_stored)
        self.broker.counters.commands += count
        return count

    def _on_all_stored(self, failure: Mq9Error | None, ids: list[int], run: list[Publish]) -> None:
        if failure is None:
            self.broker.counters.send_seconds.add(self.broker.clock.monotonic_s() - self.started_s, len(run))
            self.client.reply_to_sends(run, ids)
            return
        for request in self.requests(run):
            request.fail(failure)

    def _target_of(self, message: Publish) -> tuple[Route, int]:
        route = self.broker.known_routes(self.client).get(message.subject) or self.broker.route(message.subject)
        return route, self.broker.find_partition(route.argument)[0]


def _on_sent(request: Request, failure: Mq9Error | None, fields: dict[str, Any]) -> None:
    if request.event is not None and "duplicate" in fields:
        request.event.set_duplicate(fields["msg_id"])
    request.finish(failure, success(**fields))


def _on_stored(request: Request, failure: Mq9Error | None, msg_id: int, duplicate: bool) -> None:
    if failure is not None:
        request.fail(failure)
    elif msg_id < DELAYED_ID:
        _on_sent(request, None, delay_fields(msg_id) | ({"duplicate": True} if duplicate else {}))
    elif duplicate:
        if request.event is not None:
            request.event.set_duplicate(msg_id)
        request.respond(b'{"error":"","msg_id":%d,"duplicate":true}' % msg_id)
    else:
        request.respond(SEND_REPLY % msg_id)
