"""Windows: a FETCH that stays open, and sends each message as a reply of its own.

    FETCH with config.window   opens the window. Messages follow while the client has fewer than
                               that many without an outcome.
    PUB to a message's reply   is a MSG.DONE. It reports the outcome of the message, and makes space
    subject                    for the next one.
    the same FETCH again       replaces the window, perhaps with another size. Size 0 ends it.
    status 204, or an error    is the last reply.

docs/design/mailboxes.md#windows explains the protocol.
"""

from functools import partial
from typing import Final, Protocol

from broker_node.base.subjects import DONE_PREFIX
from broker_node.commands.request import Permission, Request
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.state.fetch_request import Credit, FetchParams, Window
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.errors import Mq9Error, error
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.replies import OK
from mq9.protocol.requests import format_fence

END: Final = b"NATS/1.0 204\r\nmq9-count: 0\r\n\r\n"
# A window of a client of another broker has a credit of bytes. When that is used up, the leader
# sends _REPEAT, and the client's broker repeats the FETCH (relayed_windows.py). This limits what a
# window adds to a link, and to the buffer of a client.
_REPEAT: Final = b"NATS/1.0 204\r\nmq9-count: 1\r\n\r\n"
CREDIT_BYTES: Final = 256 * 1024


def open_window(
    request: Request, mailbox: Mailbox, params: FetchParams, size: int, *, has_mailbox_lease: bool
) -> None:
    """Deliver messages until the client or the broker ends the window."""
    if not params.group:
        raise error(
            "INVALID_REQUEST",
            reason="window needs group_name, because only a group acknowledges messages",
        )
    if not request.reply_to:
        raise error(
            "INVALID_REQUEST", reason="window needs a reply subject, which gets the messages"
        )
    if request.span is not None:
        # The trace ends here, because the window can stay open for months.
        request.span.on_reply(b"", OK)
        request.span = None
    partition = request.partition
    deliveries = _WindowSender(request, mailbox, params.group)
    credit = None
    if request.is_remote:
        credit = Credit(CREDIT_BYTES, partial(request.respond, b"", _REPEAT))
    window = Window(
        request.reply_to,
        size,
        partition.next_fence,
        request.is_ready,
        deliveries.send,
        credit,
        has_mailbox_lease,
    )
    params = params._replace(on_leased=deliveries.on_leased)
    partition.fetcher.fetch(mailbox, params, partial(_on_end, request), window)


def end_window(request: Request, mailbox: Mailbox) -> None:
    """End the window with the request's reply subject. Reply once its outcomes are durable."""
    request.partition.fetcher.end_window(request.client.id, request.reply_to)
    mailbox.after_ack_commit(partial(_on_end, request), [])


class Cluster(Protocol):
    """The part of the cluster that `acknowledge` needs."""

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """Return the slot of a mailbox, and its partition if it is on this broker."""


def acknowledge(cluster: Cluster, client: Client, subject: bytes, payload: bytes) -> bool:
    """Try to process a MSG.DONE without creating a `Request`. Returns whether that has worked.

    This is a shortcut for the usual end of a window's message: a plain acknowledgement, for a
    mailbox that is in memory on this broker, without an audit log. The message must be leased to
    this client, and its group must have no stored deliveries, such as those of tasks. In all other
    cases, including all errors, the caller gives the request to handlers/msg_done.py.
    """
    if payload and payload != b"+ACK":
        return False
    address, _, delivery = subject[len(DONE_PREFIX) :].rpartition(b".")
    public = address.partition(b"~")[0]
    _, partition = cluster.find_partition(public)
    if partition is None:
        return False
    mailbox = partition.mailboxes.active.get(public)
    if mailbox is None or partition.audit is not None:
        return False
    access = client.access
    if access is not None and not access.decide(Permission.RECEIVE, public).is_permitted:
        return False
    fence, _, msg_id = delivery.partition(b"-")
    try:
        return partition.ack_processor.ack_pushed(mailbox, int(fence, 16), int(msg_id), client.id)
    except ValueError:
        return False


def _on_end(request: Request, failure: Mq9Error | None, _: list[Fetched]) -> None:
    if failure is not None:
        request.fail(failure)
    else:
        request.respond(b"", END)


class _WindowSender:
    """Sends the messages of one window to its client, and records them in the audit log."""

    __slots__ = ("_group", "_logged", "_mailbox", "_request")

    def __init__(self, request: Request, mailbox: Mailbox, group: str) -> None:
        self._request = request
        self._mailbox = mailbox
        self._group = group
        self._logged: list[Fetched] = []  # The latest lease that `on_leased` has logged.

    def send(self, fence: int, messages: list[Fetched]) -> int:
        """Send one lease, and return how many of its messages the client receives.

        The others find no subscription, or the client has lost its grant.
        """
        request, audit = self._request, self._request.broker.audit
        sent = request.push_messages(
            shifted(messages, request.partition.clock.shift_ms), format_fence(fence)
        )
        if sent and audit is not None and messages is not self._logged:
            audit.add(self._new_event(messages[:sent]), request.partition)
        return sent

    def on_leased(self, messages: list[Fetched]) -> None:
        """Log a lease that changes tasks, in the commit of this change."""
        audit_log = self._request.partition.audit
        if audit_log is not None:
            self._logged = messages
            audit_log.add_change(self._new_event(messages))

    def _new_event(self, messages: list[Fetched]) -> AuditEvent:
        event = self._request.new_event()
        event.target, event.group = name_of(self._mailbox), self._group
        event.set_messages(messages)
        return event
