"""The open requests of a pull consumer, which get its messages round-robin.

A request (CONSUMER.MSG.NEXT) asks for a number of messages or bytes. It stays open until it has got
them, or until a status ends it. The statuses are those of nats-server.

In each of its steps, the consumer calls `begin`, then `is_ready` and `send` for each message, and
finally `tick`. `is_ready` brings a request that can take a message to the front, and `send` serves
that request and moves it to the end.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from math import inf
from operator import attrgetter
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import INBOX_PREFIX, Author, Line, Timer
from broker_node.protocols.jetstream.consumers.consumer_config import SECOND_NS, Number, read_body
from broker_node.protocols.jetstream.consumers.moved_pulls import moved_status
from broker_node.protocols.jetstream.consumers.priorities import Priorities, PriorityOptions
from broker_node.protocols.jetstream.consumers.push import HEARTBEAT
from broker_node.protocols.jetstream.consumers.rights import PULL_REQUEST, DeliveryPermit
from broker_node.protocols.jetstream.consumers.scheduling import Work
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import CONSUMER_WAITING_MAX
from mq9.common.files.json_depth import shallow

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer

_ENDED: Final = b"NATS/1.0 %b\r\nNats-Pending-Messages: %d\r\nNats-Pending-Bytes: %d\r\n\r\n"
# The most requests of a consumer with priorities, where each message may have to examine all.
_RANKED_MAX: Final = 512
# One step ends at most so many requests.
_STEP_REQUESTS: Final = internal_bound("jetstream.pull.step_requests", 128)
_REQUEST_ROWS: Final = 5  # The `Work` of ending one request.
_LOOK_AGAIN_S: Final = 0.1  # The delay if none of the first _RANKED_MAX requests takes a message.
_NO_CAPACITY: Final = "409 Exceeded MaxWaiting"
_HEARTBEAT_S_MIN: Final = 0.01  # One request must not keep the broker busy.
# In a cluster, a request waits this long for its client to subscribe again at another broker.
_ABSENT_S: Final = 10.0
_WAIT_S_MAX: Final = 3600.0  # Clients can name times that no event loop accepts.
_BATCH_DIGITS_MAX: Final = 18  # Such a number always fits a `Number`.


class _Body(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True):
    """The body of CONSUMER.MSG.NEXT. Durations are nanoseconds."""

    batch: Number | None = None
    expires: Number | None = None
    max_bytes: Number | None = None
    no_wait: bool | None = None
    idle_heartbeat: Number | None = None
    min_pending: Number | None = None
    min_ack_pending: Number | None = None
    id: str | None = None
    group: str | None = None
    priority: Number | None = None
    mq9_user: str | None = None  # moved_pulls.py needs this to be the last field.

    def claim(self) -> PriorityOptions:
        return PriorityOptions(
            group=self.group or "",
            min_pending=self.min_pending or 0,
            min_ack_pending=self.min_ack_pending or 0,
            rank=self.priority or 0,
            pin=self.id or "",
        )


# Requests of one kind always have the same rank.
_kind_of: Final = attrgetter(
    "claim.group", "claim.min_pending", "claim.min_ack_pending", "claim.rank", "claim.pin"
)
_bodies: Final = msgspec.json.Decoder(_Body)
_stop_numbers: Final = count(1)  # They name the stops of requests, whose reply subjects are secret.


@dataclass(slots=True, eq=False)
class _Request:
    """An open request. Times are monotonic."""

    to: bytes  # The reply subject.
    messages: int  # The number that it still wants.
    size: int  # The bytes that it still accepts, or 0 for any number.
    is_no_wait: bool
    expires_s: float
    heartbeat_s: float  # The interval, which is infinite without heartbeats.
    sent_s: float  # The time of the latest message or heartbeat.
    claim: PriorityOptions
    body: _Body
    account: str
    permit: DeliveryPermit | None
    is_served: bool = False  # The consumer has the messages that were stored before the request.
    has_messages: bool = False  # It has got at least one.
    timer: Timer | None = None
    on_interest: Callable[[], None] | None = None  # It watches `to` while the client is absent.

    def end_status(self, text: bytes) -> bytes:
        """Return the header block of a status that also says what the request has not got."""
        return _ENDED % (text, self.messages, self.size)


def status(text: str) -> bytes:
    """The header block of a message that only has a status, such as `404 No Messages`."""
    return f"NATS/1.0 {text}\r\n\r\n".encode()


def _parse(payload: bytes) -> _Body:
    """Parse the body of a pull request. Older clients send only a number, or nothing."""
    payload = payload.strip()
    if payload.startswith(b"{"):
        try:
            return _bodies.decode(shallow(payload))
        except msgspec.DecodeError, UnicodeDecodeError:
            return read_body(payload, _Body)  # It is slower, and more tolerant.
    is_number = payload.isdigit() and len(payload) <= _BATCH_DIGITS_MAX
    return _Body(batch=int(payload) if is_number else 1)


class PullSender:
    """The open requests of a pull consumer, in round-robin order.

    Only `_open` adds to `_requests`, and only `_end` removes from it. They keep `_line`,
    `_no_wait`, `_subjects`, `_wanted` and the share of the account in step. A request in `_absent`
    is in none of these.
    """

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._outlet = consumer.stream.host.outlet
        self._requests: OrderedDict[_Request, None] = OrderedDict()
        self._line: Line[_Request] | None = None  # The same requests, once priorities apply.
        self._no_wait: dict[_Request, None] = {}  # These end when there are no more messages.
        self._subjects: dict[bytes, int] = {}  # The number of requests with each reply subject.
        # The requests whose client may be moving to another broker, by reply subject.
        self._absent: dict[bytes, _Request] = {}
        self._wanted = 0  # The number of messages that all open requests still want.
        self._again_s = inf  # When a step must examine the requests that this one has left out.
        self.priorities = Priorities(consumer)

    @property
    def waiting(self) -> int:
        return len(self._requests)

    @property
    def is_wanted(self) -> bool:
        return bool(self._requests)

    @property
    def has_absent(self) -> bool:
        """Whether a request waits for its client to return."""
        return bool(self._absent)

    def close(self, *, is_deleted: bool) -> Work:
        """End all requests, with the status that the consumer is deleted or moves."""
        while self._absent or self._requests:
            if self._absent:
                request = next(iter(self._absent.values()))
                self._end_absence(request)
            else:
                request = next(iter(self._requests))
                self._end(request)
            header = status("409 Consumer Deleted") if is_deleted else self._moved_status(request)
            self._send_end(request, header)
            yield _REQUEST_ROWS

    def refer_weakly(self, consumer: Consumer) -> None:
        """End the cycles with the closed consumer. A pending `_serve` keeps it alive."""
        self._consumer = consumer
        self.priorities = Priorities(consumer)

    def hand_over(self, successor: Consumer) -> Work:
        """Let the consumer that replaces this one continue the requests."""
        assert isinstance(successor.sender, PullSender), "it has the same configuration"
        while self._requests and not successor.is_closed:
            request = next(iter(self._requests))
            self._end(request)
            request.body.id = None  # The successor chooses its pinned client.
            author = None if request.permit is None else request.permit.author
            successor.sender.add(request.to, self._rest(request), request.account, author)
            yield 4 * _REQUEST_ROWS

    def check_rights(self) -> bool:
        """Whether the first request may get messages."""
        permit = next(iter(self._requests)).permit if self._requests else None
        return permit is None or permit.check()

    def _moved_status(self, request: _Request) -> bytes:
        """Return the status that ends a request because its consumer moves.

        The client then asks again for what is missing. In a cluster, its broker does that.
        """
        consumer = self._consumer
        if consumer.partition.shard is None:
            return moved_status(request.messages, request.size)
        names = f"{consumer.stream.name}.{consumer.name}"
        return moved_status(request.messages, request.size, names, self._rest(request))

    def _rest(self, request: _Request) -> bytes:
        """Return the body of a request for the messages, bytes and time that remain."""
        body = request.body
        rest = msgspec.structs.replace(body, batch=request.messages, max_bytes=request.size or None)
        rest.mq9_user = None if request.permit is None else request.permit.author.name
        if body.expires is not None and body.expires > 0:
            remaining_ns = int((request.expires_s - self._consumer.now_s()) * SECOND_NS)
            rest.expires = max(1, min(body.expires, remaining_ns))  # 0 would never expire.
            # `_refusal` permits at most half of that time.
            rest.idle_heartbeat = min(body.idle_heartbeat or 0, rest.expires // 2) or None
        return msgspec.json.encode(rest)

    def on_shutdown(self, is_leaving: Callable[[bytes], bool]) -> None:
        """End the requests of clients that the broker disconnects.

        Without a status, some never pull again.
        """
        for request in [each for each in self._requests if is_leaving(each.to)]:
            self._end(request, request.end_status(b"409 Server Shutdown"))

    # --- Requests ---------------------------------------------------------------------------------

    def add(self, to: bytes, payload: bytes, account: str, author: Author | None) -> None:
        """Open a pull request, or reply with the status that refuses it."""
        consumer = self._consumer
        now_s = consumer.active_s = consumer.now_s()
        try:
            body = _parse(payload)
        except JetStreamError as failure:
            self._send_status(to, status(f"400 Bad Request - {' '.join(failure.text.split())}"))
            return
        claim = body.claim()
        refusal = self.priorities.refusal(claim) or self._refusal(body)
        if refusal:
            self._send_status(to, status(refusal))
            return
        if not self._make_space(account):
            # A client with heartbeats would repeat its request at once.
            if not body.idle_heartbeat:
                self._send_status(to, status(_NO_CAPACITY))
            return

        request = self._new_request(to, body, claim, account, now_s)
        if author is not None:
            name = f"{consumer.name} {next(_stop_numbers)}"
            request.permit = DeliveryPermit(consumer, PULL_REQUEST, name, author, to)
        self.priorities.on_request(claim, now_s)
        if to in self._absent:  # The client has returned, and asks again by itself.
            self._end_absence(self._absent[to])
        self._open(request)
        changes = consumer.owner.changes
        ends_at_once = request.is_no_wait or request.expires_s <= now_s
        if changes.is_behind and ends_at_once and changes.waiting < CONSUMER_WAITING_MAX:
            # It must not end without the messages that were stored before it.
            changes.then(partial(self._serve, consumer, request))
        else:
            self._serve(consumer, request)

    def _serve(self, consumer: Consumer, request: _Request) -> None:
        """Let the consumer deliver to a new request, and set its timer if it stays open."""
        request.is_served = True
        if consumer.config.priority_groups:
            consumer.wake()  # A request with a higher priority may have arrived at the same time.
        elif not consumer.is_closed:
            consumer.run()
        if request in self._requests and request.timer is None:
            self._set_timer(request)

    def _open(self, request: _Request) -> None:
        self._requests[request] = None
        if self._line is not None:
            self._line.append(request)
        self._wanted += request.messages
        self._consumer.owner.items.add(request.account)
        if request.is_no_wait:
            self._no_wait[request] = None
        self._subjects[request.to] = self._subjects.get(request.to, 0) + 1
        self._outlet.watch(request.to, self._consumer.wake)

    def _new_request(
        self, to: bytes, body: _Body, claim: PriorityOptions, account: str, now_s: float
    ) -> _Request:
        heartbeat_s = inf
        if body.idle_heartbeat:
            heartbeat_s = max(body.idle_heartbeat / SECOND_NS, _HEARTBEAT_S_MIN)
        if not self._consumer.config.priority_groups:
            claim = PriorityOptions(group="", min_pending=0, min_ack_pending=0, rank=0, pin="")
        return _Request(
            to=to,
            messages=max(body.batch or 1, 1),
            size=max(body.max_bytes or 0, 0),
            is_no_wait=bool(body.no_wait),
            expires_s=now_s + body.expires / SECOND_NS if body.expires else inf,
            heartbeat_s=heartbeat_s,
            sent_s=now_s,
            claim=claim,
            body=body,
            account=account,
            permit=None,
        )

    def _refusal(self, body: _Body) -> str:
        """The status for a request that is wrong, or that would only wait in vain."""
        config = self._consumer.config
        heartbeat_ns = body.idle_heartbeat or 0
        expires_ns = body.expires or 0
        if heartbeat_ns > 0 and 2 * heartbeat_ns > expires_ns:
            return "400 Bad Request - heartbeat value too large"
        if heartbeat_ns < 0:
            return "400 Bad Request - heartbeat value is negative"
        if 0 < config.max_batch < (body.batch or 0):
            return f"409 Exceeded MaxRequestBatch of {config.max_batch}"
        if 0 < config.max_expires < expires_ns:
            return f"409 Exceeded MaxRequestExpires of {_duration(config.max_expires)}"
        if 0 < config.max_bytes < (body.max_bytes or 0):
            return f"409 Exceeded MaxRequestMaxBytes of {config.max_bytes}"
        return self._refusal_without_wait(body) if body.no_wait else ""

    def _refusal_without_wait(self, body: _Body) -> str:
        consumer = self._consumer
        knows_its_messages = consumer.is_filled and not consumer.owner.changes.is_behind
        if not knows_its_messages:
            return ""
        if not consumer.available and not body.expires:
            return "404 No Messages"
        others_take_all = self.has_client() and 0 < consumer.available < self._wanted
        if others_take_all and not consumer.stopped:
            return "408 Requests Pending"
        return ""

    def _make_space(self, account: str) -> bool:
        """Return whether a request of this account gets a place. Others may be ended for it."""
        consumer = self._consumer
        if self._requests and not consumer.owner.items.has_capacity(account):
            return False
        broker_limit = _RANKED_MAX if consumer.config.priority_groups else CONSUMER_WAITING_MAX
        limit = min(consumer.config.max_waiting, broker_limit)
        if len(self._requests) >= limit:
            self._drop_abandoned()
        if len(self._requests) < limit:
            return True
        return self._displace(account)

    def _drop_abandoned(self) -> None:
        """End some of the requests to whose replies no client subscribes."""
        gone = (
            each
            for each in islice(self._requests, _RANKED_MAX)
            if not self._outlet.has_interest(each.to)
        )
        for request in list(islice(gone, _STEP_REQUESTS)):
            self._end(request)

    def _displace(self, account: str) -> bool:
        """End a request in favour of one of this account, and return whether that was possible.

        It ends one that lacks a right, or one of the account that has most. So a single user can
        have all places while no other needs one.
        """
        counts = Counter(map(attrgetter("account"), self._requests))
        [(busiest_account, its_count)] = counts.most_common(1)
        stopped = self._consumer.stopped
        candidates = [each for each in self._requests if each.permit in stopped] if stopped else []
        if not candidates and its_count > counts[account] + 1:
            candidates = [each for each in self._requests if each.account == busiest_account]
        if not candidates:
            return False
        self._end(candidates[-1], status(_NO_CAPACITY))
        return True

    def has_client(self) -> bool:
        """Whether a client waits for messages.

        This ends the first requests if no client has subscribed to their replies.
        """
        for _ in range(_STEP_REQUESTS):
            if not self._requests:
                return False
            request = next(iter(self._requests))
            if self._outlet.has_interest(request.to):
                return True
            self._set_aside(request)
        self._consumer.wake()  # The next step examines the rest.
        return bool(self._requests)

    def _end(self, request: _Request, header: bytes = b"") -> None:
        """Remove an open request, and send it the status in `header`, if any."""
        consumer = self._consumer
        to = request.to
        del self._requests[request]
        if self._line is not None:
            self._line.remove(request)
        self._no_wait.pop(request, None)
        self._wanted -= request.messages
        consumer.owner.items.add(request.account, -1)
        consumer.active_s = consumer.now_s()
        if request.timer is not None:
            request.timer.cancel()
        self._subjects[to] -= 1
        if not self._subjects[to]:
            del self._subjects[to]
            self._outlet.unwatch(to, consumer.wake)
        if header:
            self._send_end(request, header)
        if consumer.stopped and request.permit is not None:
            request.permit.close()

    def _send_end(self, request: _Request, header: bytes) -> None:
        """Send the status that ends a request.

        It says nothing about the stream, so an inbox gets it even without the rights.
        """
        if request.permit is None or request.to.startswith(INBOX_PREFIX) or request.permit.check():
            self._send_status(request.to, header)

    def _send_status(self, to: bytes, header: bytes) -> None:
        self._outlet.send(to, to, b"", header, b"")

    # --- Clients that move to another broker ------------------------------------------------------

    def _set_aside(self, request: _Request) -> None:
        """End a request whose replies no client gets, but keep it for a while in a cluster.

        A client that connects again expects its request to continue.
        """
        consumer = self._consumer
        to = request.to
        self._end(request)
        absent_max = min(consumer.config.max_waiting, _RANKED_MAX)
        has_capacity = to not in self._absent and len(self._absent) < absent_max
        if (
            consumer.partition.shard is not None
            and has_capacity
            and not self._outlet.has_interest(to)
        ):
            self._absent[to] = request
            request.on_interest = partial(self._resume, request)
            self._outlet.watch(to, request.on_interest)
            until_s = min(request.expires_s, consumer.now_s() + _ABSENT_S)
            request.timer = consumer.partition.timers.at(until_s, self._end_absence, request)

    def _resume(self, request: _Request) -> None:
        """Open a request again if its client has returned."""
        if self._outlet.has_interest(request.to):
            self._end_absence(request)
            if self._make_space(request.account):
                self._open(request)
                self._set_timer(request)
                self._consumer.wake()

    def _end_absence(self, request: _Request) -> None:
        del self._absent[request.to]
        assert request.on_interest is not None, "the request is set aside"
        self._outlet.unwatch(request.to, request.on_interest)
        request.on_interest = None
        if request.timer is not None:
            request.timer.cancel()

    # --- Messages ---------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin a step: end the first requests if they have no client."""
        self._again_s = inf
        self.has_client()

    def is_ready(self, now_s: float) -> bool:
        """Whether a request can take a message now. This request is then the first one."""
        requests = self._requests
        count_before = len(requests)
        while requests:
            request = next(iter(requests))
            # A new request has no timer yet, and gets messages even if it has expired.
            is_timer_late = request.expires_s <= now_s and request.timer is not None
            if not is_timer_late:
                break
            self._end(request, request.end_status(b"408 Request Timeout"))
            if count_before - len(requests) >= _STEP_REQUESTS:
                self._again_s = now_s
                return False
        if self._consumer.config.priority_groups:
            return self._choose()
        for _ in range(min(len(requests), _RANKED_MAX)):
            request = next(iter(requests))
            if self._can_take(request):
                return True
            requests.move_to_end(request)
        if len(requests) > max(_RANKED_MAX, len(self._consumer.stopped)):
            self._again_s = now_s + _LOOK_AGAIN_S
        return False

    def _can_take(self, request: _Request) -> bool:
        permit = request.permit
        is_permitted = permit is None or (permit not in self._consumer.stopped and permit.check())
        return is_permitted and self._outlet.is_ready(request.to)

    def _choose(self) -> bool:
        """Move the request with the best priority to the front, and return whether there is one."""
        if self._line is None:
            self._line = Line(_kind_of)
            for request in self._requests:
                self._line.append(request)
        priorities = self.priorities
        best: _Request | None = None
        best_rank = inf

        def must_wait(request: _Request) -> bool:
            claim = request.claim
            return priorities.rank(claim) >= best_rank and not priorities.is_outdated(claim)

        for request in self._line.walk(must_wait):
            if priorities.is_outdated(request.claim):
                self._end(request, request.end_status(b"423 Nats-Wrong-Pin-Id"))
            elif self._can_take(request):
                best = request
                best_rank = priorities.rank(request.claim)
                if best_rank == 0:  # No rank is better.
                    break
        if best is not None:
            self._requests.move_to_end(best, last=False)
        return best is not None

    def send(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes, now_s: float
    ) -> bool:
        """Offer a message to the first request.

        Returns whether it has taken it; if not, it has ended.
        """
        request = next(iter(self._requests))
        if pin := self.priorities.pin_for_message():
            lines = header[:-2] or b"NATS/1.0\r\n"  # Without the empty line that ends the block.
            header = lines + b"Nats-Pin-Id: %b\r\n\r\n" % pin.encode()
        size = len(subject) + len(reply) + len(header) + len(payload)
        if 0 < request.size < size:
            self._end(request, request.end_status(b"409 Message Size Exceeds MaxBytes"))
            return False
        if not self._outlet.send(request.to, subject, reply, header, payload):
            self._set_aside(request)
            return False
        if self._line is not None:
            self._line.remove(request)  # A new pin changes its kind.
        if pin:
            self.priorities.on_sent(request.claim, pin, now_s)
        if self._line is not None:
            self._line.append(request)
        is_full = request.size == size
        request.size = max(request.size - size, 0)
        request.messages -= 1
        self._wanted -= 1
        request.sent_s = now_s
        request.has_messages = True
        if request.messages and not is_full:
            self._requests.move_to_end(request)
        elif request.size:  # The status tells the client how many bytes are left over.
            self._end(request, request.end_status(b"409 Batch Completed"))
        else:
            self._end(request)
        return True

    def only_request(self, now_s: float) -> tuple[bytes, int]:
        """Return the only reply subject, and how many messages of any size its first request takes.

        The number is 0 if no request can take a burst.
        """
        has_one_receiver = len(self._subjects) == 1 and not self._consumer.config.priority_groups
        if not has_one_receiver or not self.check_rights():
            return b"", 0
        request = next(iter(self._requests))
        if request.size or request.expires_s <= now_s:
            return request.to, 0
        return request.to, request.messages

    def on_burst_sent(self, count: int, now_s: float) -> None:
        """Count the messages of a burst for the first request, and end it if it is complete."""
        request = next(iter(self._requests))
        request.messages -= count
        self._wanted -= count
        request.sent_s = now_s
        request.has_messages = True
        if not request.messages:
            self._end(request)

    # --- Time -------------------------------------------------------------------------------------

    def tick(self, now_s: float) -> float:
        """End a step, and return when the next one is needed.

        Timeouts and heartbeats need no step, because each request has a timer of its own.
        """
        if self._no_wait and self._consumer.is_filled:
            self._end_no_wait(now_s)
        return min(self._again_s, self.priorities.tick(now_s))

    def _end_no_wait(self, now_s: float) -> None:
        """End the requests with `no_wait` if the consumer can deliver nothing more."""
        consumer = self._consumer
        can_deliver = consumer.available and not consumer.is_blocked and not consumer.pause_s()
        if can_deliver:
            return
        # A request that also has `expires` waits for its first message.
        ended = [
            each
            for each in self._no_wait
            if each.is_served and (each.has_messages or each.expires_s == inf)
        ]
        for request in ended[:_STEP_REQUESTS]:
            self._end(request, status("404 No Messages"))
        if len(ended) > _STEP_REQUESTS:
            self._again_s = now_s

    def _set_timer(self, request: _Request) -> None:
        due_s = min(
            request.expires_s,
            request.sent_s + request.heartbeat_s,
            self._consumer.now_s() + _WAIT_S_MAX,
        )
        request.timer = self._consumer.partition.timers.at(due_s, self._on_timer, request)

    def _on_timer(self, request: _Request) -> None:
        """End a request that has expired or lost its client, or send its heartbeat."""
        now_s = self._consumer.now_s()
        if request.expires_s <= now_s:
            self._end(request, request.end_status(b"408 Request Timeout"))
        elif not self._outlet.has_interest(request.to):
            self._set_aside(request)
        if request not in self._requests:
            self._consumer.wake()
            return
        if request.sent_s + request.heartbeat_s <= now_s:
            request.sent_s = now_s
            if request.permit is None or request.permit.check():
                unacked = self._consumer.unacked
                heartbeat = HEARTBEAT % (unacked.consumer_seq, unacked.after, b"")
                self._send_status(request.to, heartbeat)
        self._set_timer(request)


def _duration(time_ns: int) -> str:
    """Format a duration in the style of Go, such as `250ms` or `1m30s`."""
    if time_ns < SECOND_NS:
        return f"{time_ns / 1_000_000:g}ms"
    minutes, rest_ns = divmod(time_ns, 60 * SECOND_NS)
    hours, minutes = divmod(minutes, 60)
    text = f"{hours}h{minutes}m{rest_ns / SECOND_NS:g}s"
    return text.removeprefix("0h").removeprefix("0m")
