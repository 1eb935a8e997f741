"""Delivers the messages of consumers to subscriptions, on this broker and on others.

A delivery differs from a core message: the client sees another subject than the one to which it has
subscribed, and the sender waits while the receiver is slow. With access control, only clients that
may receive the stream get it. Only NATS has deliveries under another subject, and statuses: clients
of other protocols see the subject of their subscription.

A sender *watches* the subject to which it delivers. When a subscription begins or ends, or a slow
client catches up, the outlet calls the watchers of that subject in a later iteration.
"""

import logging
import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol, cast

from broker_node.core import (
    INBOX_PREFIX,
    JS_ACK_PREFIX,
    STREAM_PREFIX,
    Client,
    LoopHooks,
    Match,
    Port,
    Sublist,
    Subscription,
    holds,
)
from broker_node.core.streams import Parts
from broker_node.protocols.jetstream.consumers.moved_pulls import MOVED, next_request
from mq9.common.config.bounds import internal_bound
from mq9.nats.frames import Publish
from mq9.nats.subjects import has_wildcard

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.into_streams import IntoStreams


log = logging.getLogger("mq9.jetstream")

_STATUS: Final = b"NATS/1.0 "
# So many watchers are compared or called in one iteration of the event loop.
_STEP_WATCHERS: Final = internal_bound("jetstream.outlet.step_watchers", 256)
# After more changes of subscriptions with wildcards, all watchers are called.
_PREFIXES_MAX: Final = 256
# The size of the cache of matches. All are dropped when a subscription changes.
_MATCHES_MAX: Final = internal_bound("jetstream.outlet.matches", 4096)


class Outgoing(NamedTuple):
    """A message of a consumer."""

    to: bytes  # selects the subscriptions
    subject: bytes  # the client sees this one
    reply: bytes
    header: bytes
    payload: bytes


class OtherBrokers(Protocol):
    """The subscriptions on the other brokers of a cluster."""

    def has_interest(self, to: bytes) -> bool: ...

    def has_subscriber(self, to: bytes, queue: bytes) -> bool: ...

    def is_ready(self, to: bytes) -> bool:
        """Whether the subscribers can take more. After False, `Outlet.wake` follows."""

    def count_members(self, to: bytes, queue: bytes) -> int:
        """Return the number of members of a queue group."""

    def send(self, message: Outgoing, served: list[bytes]) -> bool:
        """Send to plain subscriptions, and to the queue groups that are not `served`.

        Returns whether there are any.
        """


@holds(for_requests="_due", for_clients="_blocked")
class Outlet:
    """The way from all consumers of a broker to their clients."""

    streams: IntoStreams  # It needs the outlet, so it is set afterwards.

    def __init__(
        self,
        sublist: Sublist,
        hooks: LoopHooks,
        request: Callable[[Client, Publish], None],
        random_unit: Callable[[], float] = random.random,
    ) -> None:
        """`request` processes a JetStream request of a client."""
        self.others: OtherBrokers | None = None
        self._request = request
        self._sublist = sublist
        self._hooks = hooks
        self._random = random_unit
        self._matches: dict[bytes, Match] = {}
        self._watchers: dict[bytes, dict[Callable[[], None], None]] = {}
        self._due: dict[bytes, None] = {}  # The watchers of these subjects are called soon.
        self._due_prefixes: set[bytes] = set()  # So are those of all subjects with these prefixes.
        self._calls: Iterator[None] | None = None  # `_call_watchers`, while it has work.
        # The subjects that wait for a slow client, by the id of that client.
        self._blocked: dict[int, set[bytes]] = {}
        sublist.on_change = self.on_interest_changed

    # --- For consumers ----------------------------------------------------------------------------

    def send(self, to: bytes, subject: bytes, reply: bytes, header: bytes, payload: bytes) -> bool:
        """Deliver to the subscriptions to `to`, and to one member of each queue group.

        Returns whether there are any.
        """
        message = Outgoing(to, subject, reply, header, payload)
        match = self._match(to)
        is_sent = not to.startswith(INBOX_PREFIX) and self.streams.send(message)
        if self.others is None:
            return self.deliver(message, match.plain, match.queues) or is_sent
        here = [
            members for members in match.queues if self._is_chosen_here(self.others, to, members)
        ]
        is_sent |= self.others.send(message, [members[0].queue for members in here])
        return self.deliver(message, match.plain, here) or is_sent

    def only_receiver(self, to: bytes, reply: bytes) -> Callable[[Parts], None] | None:
        """Return a function that delivers many messages at once, with reply subjects like `reply`.

        Return None unless exactly one subscription gets them, and its client is ready.
        """
        match = self._match(to)
        if len(match.plain) != 1 or match.queues:
            return None
        if self.others is not None and self.others.has_interest(to):
            return None
        [sub] = match.plain
        receive = getattr(sub.client, "receive_parts", None)  # Only a NATS session has it.
        if receive is None or sub.limit:
            return None
        can_receive = _may_read(sub, reply) and _client(sub).is_ready()
        if not can_receive or self.streams.stream_of(to):
            return None
        return partial(receive, sub)

    def has_interest(self, to: bytes) -> bool:
        """Whether a client has subscribed to the subject, or a stream has it."""
        match = self._match(to)
        is_here = bool(match.plain or match.queues or self.streams.stream_of(to))
        return is_here or (self.others is not None and self.others.has_interest(to))

    def has_subscriber(self, to: bytes, queue: bytes = b"") -> bool:
        """Whether a client or a stream names this subject without a wildcard.

        With `queue`, only the members of this queue group count.
        """
        match = self._match(to)
        for sub in chain(match.plain, *match.queues):
            if sub.subject == to and queue in (b"", sub.queue):
                return True
        if self.others is not None and self.others.has_subscriber(to, queue):
            return True
        return not queue and self.streams.has_subscriber(to)

    def is_ready(self, to: bytes) -> bool:
        """Whether the subscribers can take more.

        If not, the watchers of the subject are called when they can.
        """
        return (
            self.is_ready_here(to)
            and self.streams.is_ready(to)
            and (self.others is None or self.others.is_ready(to))
        )

    def watch(self, to: bytes, callback: Callable[[], None]) -> None:
        """Call `callback` when `has_interest` or `is_ready` may have changed.

        That never happens during another call of this class.
        """
        self._watchers.setdefault(to, {})[callback] = None

    def unwatch(self, to: bytes, callback: Callable[[], None]) -> None:
        """End a `watch`, if it exists."""
        callbacks = self._watchers.get(to, {})
        callbacks.pop(callback, None)
        if not callbacks:
            self._watchers.pop(to, None)

    # --- The subscriptions here -------------------------------------------------------------------

    def _match(self, to: bytes) -> Match:
        """Return the subscriptions of this broker that may get deliveries to a subject."""
        match = self._matches.get(to)
        if match is None:
            if len(self._matches) >= _MATCHES_MAX:
                self._matches.clear()
            match = self._matches[to] = self._sublist.select(to, lambda sub: _may_get(sub, to))
        return match

    def _is_chosen_here(
        self, others: OtherBrokers, to: bytes, members: tuple[Subscription, ...]
    ) -> bool:
        """Decide at random whether a member of a queue group on this broker gets the message.

        Every member has the same chance, on whatever broker it is.
        """
        all_members = len(members) + others.count_members(to, members[0].queue)
        return self._random() * all_members < len(members)

    def deliver(
        self,
        message: Outgoing,
        plain: Iterable[Subscription],
        queues: Iterable[tuple[Subscription, ...]],
    ) -> bool:
        """Deliver to subscriptions of this broker. Returns whether one has got the message."""
        to, subject, reply, header, payload = message
        receivers = [sub for sub in plain if _may_read(sub, reply)]
        for members in queues:
            permitted = [sub for sub in members if _may_read(sub, reply)]
            ready = [sub for sub in permitted if _client(sub).is_ready()]
            candidates = ready or permitted
            if candidates:
                receivers.append(candidates[int(self._random() * len(candidates))])
        for sub in receivers:
            try:
                if not reply and header.startswith(_STATUS):
                    self._deliver_status(message, sub)
                else:
                    shown_subject = to if isinstance(sub.client, Port) else subject
                    sub.client.receive(sub, shown_subject, reply, header, payload)
            except Exception:  # A bug in one receiver must not keep the message from the others.
                log.exception("a bug in a subscriber")
        return bool(receivers)

    def _deliver_status(self, message: Outgoing, sub: Subscription) -> None:
        """Deliver a status, or repeat the pull request of a consumer that has moved."""
        client = _client(sub)
        if isinstance(client, Port) and not message.payload:
            return
        if message.header.startswith(MOVED):
            request = next_request(message.to, message.header, sub, client.access)
            if request is not None:
                # The partition may be closing at this moment.
                self._hooks.call_soon(partial(self._pull_again, client, request))
                return
        client.receive(sub, message.subject, b"", message.header, message.payload)

    def _pull_again(self, client: Client, request: Publish) -> None:
        if client.presence.is_connected:
            self._request(client, request)

    def deliver_from_other(self, message: Outgoing, queues: list[bytes], *, is_plain: bool) -> None:
        """Deliver a message from another broker, which has chosen the queue groups."""
        match = self._match(message.to)
        plain = match.plain if is_plain else ()
        chosen = [members for members in match.queues if members[0].queue in queues]
        self.deliver(message, plain, chosen)

    def is_ready_here(self, to: bytes) -> bool:
        """Whether the subscribers on this broker can take more: the local part of `is_ready`."""
        match = self._match(to)
        for members in awaited(to, match.plain, match.queues):
            if members and not any(_client(sub).is_ready() for sub in members):
                for sub in members:
                    self._blocked.setdefault(_client(sub).id, set()).add(to)
                return False
        return True

    # --- Events -----------------------------------------------------------------------------------

    def on_interest_changed(self, pattern: bytes) -> None:
        """A subscription has begun or ended, here or on another broker."""
        self._matches.clear()
        if not self._watchers:
            return
        if not has_wildcard(pattern):
            self.wake(pattern)
            return
        prefix = pattern.partition(b"*")[0].removesuffix(b">")
        self._due_prefixes.add(prefix if len(self._due_prefixes) < _PREFIXES_MAX else b"")
        self._call_soon()

    def on_client_changed(self, client: Client) -> None:
        """The socket of a client has accepted queued bytes, or has closed."""
        for to in self._blocked.pop(client.id, ()):
            self.wake(to)

    def wake(self, to: bytes) -> None:
        """Call the watchers of a subject soon."""
        if to in self._watchers:
            self._due[to] = None
            self._call_soon()

    def _call_soon(self) -> None:
        if self._calls is None:
            self._calls = self._call_watchers()
            self._hooks.call_soon(self._call_some)

    def _call_some(self) -> None:
        has_more = False
        try:
            steps = list(islice(self._calls or (), _STEP_WATCHERS))
            has_more = len(steps) == _STEP_WATCHERS
        finally:
            if has_more:
                self._hooks.call_soon(self._call_some)
            else:
                self._calls = None

    def _call_watchers(self) -> Iterator[None]:
        """Call the watchers that are due. Yields for each subject and each call."""
        while self._due or self._due_prefixes:
            due, self._due = self._due, {}
            prefixes = tuple(self._due_prefixes)
            self._due_prefixes = set()
            for to in list(self._watchers if prefixes else due):
                yield
                is_due = to in due or to.startswith(prefixes)
                if not is_due:
                    continue
                for callback in list(self._watchers.get(to, ())):
                    if callback in self._watchers.get(to, ()):  # An earlier one may have ended it.
                        callback()
                        yield


def awaited[Sub: Subscription](
    to: bytes, plain: Sequence[Sub], queues: Sequence[Sequence[Sub]]
) -> list[Sequence[Sub]]:
    """Return the groups of subscriptions for which a consumer waits.

    One member of each group must be ready. A subscriber with a wildcard cannot stop the others.
    If all subscribers have wildcards, they are one group.
    """
    groups: list[Sequence[Sub]] = [(sub,) for sub in plain if sub.subject == to]
    if not queues:
        return groups or [plain]
    groups += [members for members in queues if any(sub.subject == to for sub in members)]
    return groups or [[*plain, *chain(*queues)]]


def _client(sub: Subscription) -> Client:
    return cast("Client", sub.client)


def _may_get(sub: Subscription, to: bytes) -> bool:
    """Whether a subscription may get a delivery to this subject.

    A client needs no grant for its own inbox, whose name has no wildcard.
    """
    if sub.may_receive is None or sub.may_receive(to):
        return True
    return sub.subject.startswith(INBOX_PREFIX) and not has_wildcard(sub.subject.split(b".")[1])


def _may_read(sub: Subscription, reply: bytes) -> bool:
    """Whether the client of a subscription may read the stream of a delivery.

    The reply subject of a stored message names its stream. Other messages only have a status.
    """
    access = _client(sub).access
    if access is None or not reply.startswith(JS_ACK_PREFIX):
        return True
    stream = reply.split(b".", 3)[2]
    return access.decide("receive", STREAM_PREFIX + stream).is_permitted
