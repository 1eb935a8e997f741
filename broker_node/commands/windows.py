"""Windows: a FETCH that stays open. Each message is a reply of its own, whose reply subject reports what became of it.

    FETCH with config.window              opens the window; messages follow, while the client has fewer than that many
    PUB to the reply subject of a message `MSG.DONE`: reports its outcome, and makes room for the next one
    the same FETCH again                  replaces the window, perhaps by one of another size; with 0, it ends
    status 204, or an error               the last reply

docs/design/mailboxes.md#windows explains the protocol.
"""

from __future__ import annotations

from functools import partial
from typing import Final, Protocol

from broker_node.base.subjects import DONE_PREFIX
from broker_node.commands.request import Permission, Request
from broker_node.mailbox.audit_log import AuditEvent, name_of
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fetch_batch import Credit, Window
from broker_node.mailbox.reading.group_store import FetchParams
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.errors import Mq9Error, error
from mq9.features import OPEN_WINDOWS, WINDOWS
from mq9.protocol.message import Fetched, shifted
from mq9.protocol.replies import OK
from mq9.protocol.requests import format_fence

END: Final = b"NATS/1.0 204\r\nmq9-count: 0\r\n\r\n"
# for the broker of the client: see relayed_windows.py
_REPEAT: Final = b"NATS/1.0 204\r\nmq9-count: 1\r\n\r\n"
# that it gets before; this limits what a window adds to a link, and to the buffer of a client
CREDIT_BYTES: Final = 256 * 1024


def check_windows(feature_level: int) -> None:
    """Raise INVALID_REQUEST if a broker of the cluster does not know windows yet."""
    if feature_level < WINDOWS:
        raise error(
            "INVALID_REQUEST",
            reason="`window` needs the newest release on all brokers; use FETCH without it",
        )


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
        request.span.on_reply(b"", OK)  # the request has ended; its window can stay open for months
        request.span = None
    partition, deliveries = request.partition, _Deliveries(request, mailbox, params.group)
    credit = None
    if request.is_remote:
        credit = Credit(
            CREDIT_BYTES if partition.feature_level >= OPEN_WINDOWS else 1,
            partial(request.respond, b"", _REPEAT),
        )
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
    """End the window with this reply subject. The reply comes when its acknowledgements are durable."""
    request.partition.fetcher.end_window(request.client.id, request.reply_to)
    mailbox.after_ack_commit(partial(_on_end, request), [])


class Cluster(Protocol):
    """Knows where mailboxes are."""

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """The slot of a mailbox, and its partition if it is on this broker."""


def acknowledge(cluster: Cluster, client: Client, subject: bytes, payload: bytes) -> bool:
    """Process an acknowledgement to the subject of a delivery, without a `Request`. Returns False if `msg_done.py` must do it."""
    if payload and payload != b"+ACK":
        return False
    address, _, delivery = subject[len(DONE_PREFIX) :].rpartition(b".")
    public = address.partition(b"~")[0]
    _, partition = cluster.find_partition(public)
    mailbox = partition.mailboxes.active.get(public) if partition is not None else None
    if partition is None or mailbox is None or partition.audit is not None:
        return False
    if (
        client.access is not None
        and not client.access.decide(Permission.RECEIVE, public).is_permitted
    ):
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


class _Deliveries:
    """Sends the messages of one window to its client, and records them in the audit log."""

    __slots__ = ("_group", "_logged", "_mailbox", "_request")

    def __init__(self, request: Request, mailbox: Mailbox, group: str) -> None:
        self._request = request
        self._mailbox = mailbox
        self._group = group
        self._logged: list[Fetched] = []  # the audit log has them already

    def send(self, fence: int, messages: list[Fetched]) -> int:
        """Returns how many messages the client receives. The others find no subscription, or are not permitted any more."""
        request, audit = self._request, self._request.broker.audit
        sent = request.push_messages(
            shifted(messages, request.partition.clock.shift_ms), format_fence(fence)
        )
        if sent and audit is not None and messages is not self._logged:
            audit.add(self._new_event(messages[:sent]), request.partition)
        return sent

    def on_leased(self, messages: list[Fetched]) -> None:
        """The lease changes tasks: its event is in the same commit."""
        audit_log = self._request.partition.audit
        if audit_log is not None:
            self._logged = messages
            audit_log.add_change(self._new_event(messages))

    def _new_event(self, messages: list[Fetched]) -> AuditEvent:
        event = self._request.new_event()
        event.target, event.group = name_of(self._mailbox), self._group
        event.set_messages(messages)
        return event
