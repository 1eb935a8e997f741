"""MSG.ACK.{address}: a group acknowledges messages, or returns them for redelivery."""

from collections.abc import Iterator
from functools import partial

from broker_node.commands.content import screen_reason
from broker_node.commands.live_screening import end_output
from broker_node.commands.request import Request, RequestBurst
from broker_node.commands.sends import commit_with_sends
from broker_node.mailbox.audit_log import AuditEvent
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.ack_processor import CUMULATIVE, SINGLE, Ack, Outcome
from broker_node.mailbox.tasks.attempt_log import short_traceback
from broker_node.partitions.partition import Partition
from mq9.common.base.clock import stored_ms
from mq9.common.config import limits
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish
from mq9.protocol.reason import short_reason
from mq9.protocol.replies import OK, success
from mq9.protocol.requests import (
    AckRequest,
    SingleAckRequest,
    ack_decoder,
    bounded,
    decode,
    milliseconds_since,
    parse_fence,
    single_ack_in,
)


def handle(request: Request) -> None:
    """Reply: `{error:""}`, once the acknowledgement is durable.

    Without a group, the request succeeds and has no effect.
    """
    body = decode(ack_decoder, request.payload)
    partition = request.partition
    mailbox = request.mailbox()
    mailbox.check_id(body.mailbox_id)
    ack = _parse_ack(request, body, mailbox)
    if request.event is not None:
        add_ack_to_event(request.event, ack)

    # The content policy may hold live output of these tasks, and reads reasons and tracebacks.
    if request.broker.access.checks is not None and ack.outcome in (Outcome.DONE, Outcome.DEAD):
        end_output(request, mailbox, _tasks_of(request, mailbox, ack))
    if ack.reason:
        reason = screen_reason(request, mailbox, ack.reason, _tasks_of(request, mailbox, ack))
        ack = ack._replace(reason=reason)
    if body.traceback:
        _add_traceback(request, mailbox, ack, body.traceback)

    if body.sends or (ack.fence and request.header):
        _commit_once(request, body, mailbox, ack)
    elif ack.group:
        if ack.group in mailbox.groups:
            # The processor waits for the changes of the group. A plain nack or a renewal must not
            # wait for other commits of the shard.
            request.is_read = False
        partition.ack_processor.ack(mailbox, ack, request.finish)
    else:
        request.finish(None)


def _add_traceback(request: Request, mailbox: Mailbox, ack: Ack, traceback: str) -> None:
    """Record the traceback of a failed attempt. Other acknowledgements ignore it."""
    partition = request.partition
    has_failed = ack.outcome in (Outcome.RETRY, Outcome.DEAD)
    if not ack.fence or not has_failed:
        return
    tasks = _tasks_of(request, mailbox, ack)
    text = screen_reason(request, mailbox, short_traceback(traceback), tasks)
    partition.tasks.add_traceback(mailbox, ack.group, ack.fence, ack.msg_ids[-1], text)


def _tasks_of(request: Request, mailbox: Mailbox, ack: Ack) -> Iterator[bytes]:
    """Yield the tasks of the acknowledged messages. This is lazy, as they are rarely needed."""
    group = request.partition.groups.find(mailbox, ack.group)
    if group is not None:
        deliveries = [group.stored[each] for each in ack.msg_ids if each in group.stored]
        yield from (each.task for each in deliveries if each.task)


class AckBurst(RequestBurst):
    """Consecutive ACKs of one client, each of one message of a mailbox."""

    __slots__ = ()

    def _stage(self, partition: Partition, burst: list[Publish]) -> int:
        mailbox = self.mailbox(partition)
        ack = _read_burst(burst)
        count = partition.ack_processor.count_independent(mailbox, ack)
        if not count:
            return 0
        ack, burst = ack._replace(msg_ids=ack.msg_ids[:count]), burst[:count]
        if self.event is not None:
            add_ack_to_event(self.event, ack)
        partition.ack_processor.ack(
            mailbox, ack, lambda failure: self._on_stored(failure, 0, burst), count
        )
        return self._on_staged(burst)


def _read_burst(burst: list[Publish]) -> Ack:
    """Combine the first requests of a burst into one `Ack`.

    It takes requests that acknowledge one message each, with the same group, mode and fencing
    token as the first one.
    """
    first: SingleAckRequest | None = None
    msg_ids: list[int] = []
    for message in burst:
        body = single_ack_in(message.payload)
        if body is None:
            break
        first = first or body
        is_same = (
            body.group_name == first.group_name
            and body.mode == first.mode
            and body.fence == first.fence
        )
        if not is_same:
            break
        if body.msg_ids and body.msg_ids != [body.msg_id]:
            break
        if body.fence and message.header:  # It may have an idempotency id: see `_commit_once`.
            break
        msg_ids.append(body.msg_id)
    if first is None:
        return Ack("", (), SINGLE)
    fence = parse_fence(first.fence)
    return Ack(
        first.group_name,
        tuple(msg_ids),
        first.mode or (SINGLE if fence else CUMULATIVE),
        fence=fence,
    )


def add_ack_to_event(event: AuditEvent, ack: Ack) -> None:
    """Add the messages, the group and the outcome of an acknowledgement to its audit event."""
    event.set_ids(ack.msg_ids)
    event.group = ack.group[: limits.GROUP_NAME_BYTES_MAX]  # No group has a longer name.
    event.detail = ack.mode if ack.outcome is Outcome.DONE else ack.outcome.value


def _commit_once(request: Request, body: AckRequest, mailbox: Mailbox, ack: Ack) -> None:
    """Commit the acknowledgement together with the messages in `sends`, if there are any.

    If the request has an idempotency id, a repetition succeeds, although its lease has ended.
    """
    if body.sends and (not ack.fence or ack.outcome is Outcome.WORKING):
        raise error(
            "INVALID_REQUEST",
            reason="sends need the fence of the messages, and an outcome that returns or ends them",
        )

    def on_committed(tasks: list[str], failure: Mq9Error | None) -> None:
        request.finish(failure, success(tasks=tasks) if tasks else OK)

    change = partial(request.partition.ack_processor.ack, mailbox, ack)
    commit_with_sends(request, mailbox, body.sends, change, on_committed, ack=ack)


def _parse_ack(request: Request, body: AckRequest, mailbox: Mailbox) -> Ack:
    """Validate the body of an ACK, and return it in the form that the processor takes."""
    msg_ids = body.msg_ids or []
    if body.msg_id is not None and body.msg_id not in msg_ids[-1:]:
        msg_ids = [*msg_ids, body.msg_id]
    if not msg_ids:
        raise error("INVALID_REQUEST", reason="msg_id or msg_ids is needed")
    if len(msg_ids) > limits.FETCH_MESSAGES_MAX + 1:  # The additional one is `msg_id`.
        raise error("INVALID_REQUEST", reason=f"more than {limits.FETCH_MESSAGES_MAX} msg_ids")
    if body.mode not in (None, "", CUMULATIVE, SINGLE):
        raise error("INVALID_REQUEST", reason="mode must be cumulative or single")
    nack = body.nack is True
    fence = parse_fence(body.fence)
    outcome = _outcome(body, nack=nack)
    if outcome is Outcome.WORKING and not fence:
        raise error("INVALID_REQUEST", reason="outcome working needs the fence of the messages")
    return Ack(
        group=body.group_name or "",
        msg_ids=tuple(msg_ids),
        # By default, a request that returns messages or has a fencing token concerns only the
        # messages that it names.
        mode=body.mode or (CUMULATIVE if outcome is Outcome.DONE and not fence else SINGLE),
        outcome=outcome,
        delay_s=_delay_s(request, body, outcome),
        reason=short_reason(body.reason or ""),
        fence=fence,
        owner=request.lease_owner,
        lease_ms=lease_ms(request, mailbox, body.ack_wait_ms),
        is_nack=nack and not body.outcome,
        is_raised=body.raised,
    )


def _delay_s(request: Request, body: AckRequest, outcome: Outcome) -> float | None:
    """Return the delay before the next delivery, from `delay` or `at`; None without either."""
    if body.at is None:
        if body.delay is not None and not 0 <= body.delay <= limits.DELAY_S_MAX:
            raise error(
                "INVALID_REQUEST", reason=f"delay must be 0 to {limits.DELAY_S_MAX} seconds"
            )
        return body.delay
    if body.delay is not None:
        raise error("INVALID_REQUEST", reason="delay and at exclude each other")
    if outcome not in (Outcome.RETRY, Outcome.RELEASE):
        raise error("INVALID_REQUEST", reason="at needs the outcome release or retry")
    clock = request.partition.clock
    delay_s = (stored_ms(clock, milliseconds_since(body.at)) - clock.wall_ms()) / 1000
    if delay_s > limits.DELAY_S_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"at must be within the next {limits.DELAY_S_MAX} seconds"
        )
    return max(delay_s, 0.0)


def _outcome(body: AckRequest, *, nack: bool) -> Outcome:
    if not body.outcome:
        return Outcome.RETRY if nack else Outcome.DONE
    try:
        return Outcome(body.outcome)
    except ValueError:
        raise error(
            "INVALID_REQUEST", reason=f"outcome must be one of {', '.join(Outcome)}"
        ) from None


def lease_ms(request: Request, mailbox: Mailbox, ack_wait_ms: int | None) -> int:
    """Return the length of a lease: that of the request, else the mailbox, else the broker."""
    default = mailbox.definition.ack_wait_ms or request.partition.settings.ack_wait_ms
    return bounded(
        "ack_wait_ms", ack_wait_ms, default, limits.ACK_WAIT_MS_MIN, limits.ACK_WAIT_MS_MAX
    )
