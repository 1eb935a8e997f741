"""Matches requests with their replies, and fails the waiting requests when the link breaks.

Replies. All replies arrive in one wildcard inbox, and a token in the subject identifies the
request. The token is random, so that another client that has seen one reply subject cannot answer a
later request.

Deadlines. Nearly all replies arrive in time. So the requests share one timer, which waits for the
earliest deadline, instead of each setting and cancelling its own.

The outbox. Frames wait there, in order, until the next iteration of the event loop, or for as long
as the socket is full. A request that ends while it is in the outbox is never sent, so the retries
of a program do not add to the backlog of a slow link. A program that makes one request at a time
has nothing to gain from that iteration, so its requests are written at once.

Suspects. A server closes the connection after some errors, for example if a request exceeds a limit
that the client does not know. All waiting requests are then retried, and the faulty one would break
every new link. The client cannot tell which one it is, so it sends each of these *suspects* alone,
followed by a PING. If the server reports an error and closes the connection before its PONG, only
this request fails.

Long polls. A request that waits at the broker occupies a place there. If its caller is cancelled,
the client sends WAIT.END to free this place.

About 1 MiB can wait in the write queue of a link, before requests stay in the outbox.
"""

import asyncio
import math
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from itertools import chain
from typing import Final

import msgspec

from mq9.client.data.wire import is_streamed
from mq9.client.transport.link import Link
from mq9.client.transport.monitoring.congestion import TICK_S, Congestion
from mq9.client.transport.pubsub import Msg, PubSub
from mq9.client.transport.retry import Attempts
from mq9.errors import Mq9Error, error
from mq9.nats import replies
from mq9.nats.replies import Delivery
from mq9.protocol.moves import INBOX_SUFFIX, SUGGESTION

TOKEN_CHARS: Final = 32  # 128 random bits in each reply subject
INBOX_SID: Final = b"1"
EXPIRY_PAUSE_S: Final = 0.01  # at least this time is between two searches for expired requests
# The pause between two WAIT.ENDs for a FETCH. One is not enough: the FETCH may not wait at the
# broker yet, or may be repeated after a reconnect.
END_PAUSE_S: Final = 0.25
WRITE_BYTES_MAX: Final = 1024 * 1024  # of one write, unless it is one frame
# A longer outbox is not measured as a whole: doing that for each write would take quadratic time.
_SUMMED_FRAMES_MAX: Final = 256
FETCH: Final = "$mq9.AI.MSG.FETCH."
# Matches the subjects of long polls. The mailbox address is group 1 for a FETCH, and group 2 for
# the others.
_LONG_POLL: Final = re.compile(
    r"\$mq9\.AI\.(?:MSG\.FETCH\.(.+)|(?:TASK\.GET|TASK\.STREAM|TASKGROUP\.GET)\.(.+)\.[^.]+)"
)


class _Request(msgspec.Struct):
    """A request that waits for its reply.

    `parts` collects the messages of a streamed reply. `future` gets the end of the stream.
    """

    subject: str
    future: asyncio.Future[Delivery]
    attempts: Attempts | None = None  # None: the caller enforces the deadline
    parts: list[Msg] | None = None

    def fail(self, failure: Mq9Error | TimeoutError) -> None:
        if not self.future.done():
            self.future.set_exception(failure)


# The callback of an open request. It gets the replies that have arrived together, or the error that
# has ended the request.
OnReply = Callable[[list[Delivery] | Mq9Error], None]


class Exchange:
    """The requests and the subscriptions of one connection."""

    def __init__(
        self,
        inbox_prefix: str,
        nats: PubSub,
        congestion: Congestion,
        on_suggestion: Callable[[bytes], None] | None = None,
    ) -> None:
        """`on_suggestion` gets the address of a broker to which the connection should move."""
        self.link: Link | None = None
        self.connected = asyncio.Event()  # also set when the connection has ended
        self._loop = asyncio.get_running_loop()
        self._nats = nats
        self._on_suggestion = on_suggestion
        # The suffix tells the broker that this client understands suggestions to move.
        suffix = INBOX_SUFFIX if on_suggestion else ""
        self._inbox = f"{inbox_prefix}.{secrets.token_hex(11)}{suffix}.".encode()
        # `new_token()` returns the token for one reply subject. As a method of an iterator, it
        # runs Python code only once for each batch of tokens.
        self.new_token = chain.from_iterable(_random_tokens()).__next__
        self._requests: dict[bytes, _Request] = {}  # by token
        # The callbacks of the requests that get several replies, by token.
        self._open_requests: dict[bytes, OnReply] = {}
        # The frames that are not written yet, in order. The key of a request is its token, so that
        # `end` can withdraw it. Every other frame has a unique object as its key.
        self._outbox: dict[object, bytes] = {}
        self._is_write_due = False
        self._was_alone = False  # The latest frame was a request, and no other one was waiting.
        self._writes = 0
        self._congestion = congestion
        self._tick: asyncio.TimerHandle | None = None  # runs while requests wait
        self._suspect_lock = asyncio.Lock()  # one suspect at a time
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf  # when it fires

    # --- Sending ----------------------------------------------------------------------------------

    def send(self, frame: bytes, token: bytes = b"") -> None:
        """Queue a frame, to be written with all others of this iteration of the event loop.

        Without a link, the frame is lost. Pass `token` if it is a request that waits for a reply.
        """
        self._outbox[token or object()] = frame
        # The first of several requests is alone too, but should share its write with the others.
        is_alone = bool(token) and len(self._requests) == 1
        is_one_at_a_time = is_alone and self._was_alone
        self._was_alone = is_alone
        if is_one_at_a_time and not self._is_write_due:
            self.write_while_writable()
        elif not self._is_write_due:
            self._is_write_due = True
            self._loop.call_soon(self.write_while_writable)
        if token and self._tick is None:
            self._tick = self._loop.call_later(TICK_S, self._measure_congestion)

    def write_while_writable(self) -> None:
        """Write frames of the outbox until the link is full."""
        self._is_write_due = False
        if self.link is None:
            self._outbox.clear()
            return
        while self._outbox and not self.link.is_full:
            self._writes += 1
            self.link.write(*self._take_frames())

    def _take_frames(self) -> list[bytes]:
        """Remove and return the frames for one write: at least one, and up to WRITE_BYTES_MAX."""
        outbox = self._outbox
        if len(outbox) == 1:
            return [outbox.popitem()[1]]
        # Usually all frames fit. Then the loop below, with its steps for each frame, is needless.
        if len(outbox) <= _SUMMED_FRAMES_MAX and sum(map(len, outbox.values())) <= WRITE_BYTES_MAX:
            frames = list(outbox.values())
            outbox.clear()
            return frames
        keys: list[object] = []
        size_bytes = 0
        for key, frame in outbox.items():
            size_bytes += len(frame)
            if keys and size_bytes > WRITE_BYTES_MAX:
                break
            keys.append(key)
        return list(map(outbox.pop, keys))

    def flush(self) -> None:
        """Write all frames now, also if the link is full."""
        frames, self._outbox = self._outbox, {}
        if self.link is not None and frames:
            self._writes += 1
            self.link.write(*frames.values())

    def ping(self, link: Link) -> asyncio.Future[None]:
        """Send a PING behind all frames of the outbox, and return a future for its PONG."""
        if self._outbox:
            self.send(replies.PING)
            return link.next_pong()
        return link.ping()

    def _measure_congestion(self) -> None:
        """Take one measurement, and schedule the next one for as long as requests wait."""
        link, congestion, now_s = self.link, self._congestion, self._loop.time()
        if link is None or not self._requests:
            self._tick = None
            return
        self._tick = self._loop.call_later(TICK_S, self._measure_congestion)
        congestion.on_tick(now_s, link.received)
        if congestion.needs_ping(self._writes, link.received):
            congestion.on_ping(now_s, self._writes, link.received)
            self.ping(link).add_done_callback(partial(self._on_pong, link))

    def _on_pong(self, link: Link, _: asyncio.Future[None]) -> None:
        if link is self.link:
            self._congestion.on_pong(link.received)

    async def request(
        self,
        subject: str,
        header: bytes,
        payload: bytes,
        parts: list[Msg] | None,
        *,
        token: bytes = b"",
        is_suspect: bool = False,
    ) -> Delivery:
        """Send a request, and wait for the reply. The caller enforces the deadline.

        With `parts`, the broker may stream its reply. `token` reuses the reply subject of an
        earlier attempt. With `is_suspect`, the request is sent alone.

        Raises the error of `on_link_lost` if the link breaks, and FORBIDDEN if the server rejects
        the subject.
        """
        token = token or self.new_token()
        request = self._requests[token] = _Request(subject, self._loop.create_future(), parts=parts)
        frame = replies.publish(subject.encode(), self._inbox + token, header, payload)
        try:
            if is_suspect:
                await self._send_alone(frame)
            else:
                self.send(frame, token)
            return await request.future
        finally:
            self.end(token)

    def begin(
        self, token: bytes, subject: str, header: bytes, payload: bytes, attempts: Attempts
    ) -> asyncio.Future[Delivery]:
        """Send a request with the deadline of `attempts`, and return the future of its reply.

        The future can fail with the errors of `request`, or with TimeoutError. The caller must call
        `end` in any case.
        """
        future = self._loop.create_future()
        self._requests[token] = _Request(subject, future, attempts)
        if attempts.deadline_s < self._timer_s:
            self._set_timer(attempts.deadline_s)
        self.send(replies.publish(subject.encode(), self._inbox + token, header, payload), token)
        return future

    def end(self, token: bytes) -> None:
        """Forget a request whose caller waits no longer, and withdraw it if it is unsent."""
        request = self._requests.pop(token)
        if self._outbox:
            self._outbox.pop(token, None)
        if request.future.cancelled():
            self._end_wait(token, request.subject)

    def _end_wait(self, token: bytes, subject: str) -> None:
        """If the request is a long poll, ask the broker to reply to it at once."""
        long_poll = _LONG_POLL.fullmatch(subject)
        if long_poll is None:
            return
        address = long_poll[1] or long_poll[2]
        end_subject = f"$mq9.AI.WAIT.END.{address}".encode()
        self.send(replies.publish(end_subject, b"", b"", self._inbox + token))

    def _set_timer(self, at_s: float) -> None:
        """Move the shared deadline timer to `at_s`. Infinity turns it off."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if at_s == math.inf else self._loop.call_at(at_s, self._expire)
        self._timer_s = at_s

    def _expire(self) -> None:
        """End the requests whose deadline has passed."""
        now_s = max(self._loop.time(), self._timer_s)  # A timer can fire a little early.
        next_s = math.inf
        for request in self._requests.values():
            deadline_s = math.inf if request.attempts is None else request.attempts.postpone()
            if deadline_s <= now_s:
                request.fail(TimeoutError())
            elif deadline_s < next_s:
                next_s = deadline_s
        self._set_timer(max(next_s, now_s + EXPIRY_PAUSE_S))

    async def request_all(
        self, subject: str, messages: Iterable[tuple[bytes, bytes]], timeout_s: float
    ) -> list[Delivery | Mq9Error]:
        """Send one request for each header and payload, and return their replies or errors."""
        attempts = Attempts(timeout_s, self._congestion)
        futures = {}
        for header, payload in messages:
            token = self.new_token()
            futures[token] = self.begin(token, subject, header, payload, attempts)
        try:
            await asyncio.wait(futures.values())
        finally:
            for token in futures:
                self.end(token)
        return [_outcome(future, timeout_s) for future in futures.values()]

    def open_request(self, token: bytes, subject: str, payload: bytes, on_reply: OnReply) -> None:
        """Send a request that gets any number of replies, until the link breaks.

        A later request with the same token replaces it.
        """
        self._open_requests[token] = on_reply
        self.send(replies.publish(subject.encode(), self._inbox + token, b"", payload))

    def end_request(self, token: bytes) -> None:
        """Ignore further replies to a request of `open_request`."""
        self._open_requests.pop(token, None)

    async def _send_alone(self, frame: bytes) -> None:
        """Send a suspect. Raises INVALID_REQUEST if the server closes the connection again."""
        async with self._suspect_lock:
            self.flush()
            link = self.link
            if link is None:
                return  # the request has failed with the link
            errors = link.server_errors
            link.write(frame)
            await asyncio.wait([link.ping(), link.lost], return_when=asyncio.FIRST_COMPLETED)
            if link.lost.done() and link.server_errors > errors:
                raise error(
                    "INVALID_REQUEST",
                    reason=f"the server has closed the connection because of it: {link.last_error}",
                )

    async def wait_idle(self) -> None:
        """Wait until every request has its reply, and ask the broker to end waiting FETCHes."""
        while self._requests:
            fetches = {
                token: request
                for token, request in self._requests.items()
                if request.subject.startswith(FETCH)
            }
            for token, request in fetches.items():
                self._end_wait(token, request.subject)
            futures = [request.future for request in (fetches or self._requests).values()]
            await asyncio.wait(futures, timeout=END_PAUSE_S if fetches else None)
            await asyncio.sleep(0)  # lets the callers remove their requests

    @property
    def is_waiting(self) -> bool:
        """Whether there are requests without a reply."""
        return bool(self._requests or self._open_requests)

    # --- Events -----------------------------------------------------------------------------------

    def on_link(self, link: Link) -> None:
        """Subscribe on a new link, and let the waiting requests continue."""
        link.write(replies.subscribe(self._inbox + b"*", b"", INBOX_SID), *self._nats.frames())
        self.link = link
        self.connected.set()

    def on_link_lost(self, failure: Mq9Error) -> None:
        """Fail all requests with `failure`, and discard the unsent frames."""
        self.link = None
        self.connected.clear()
        self._outbox.clear()
        self._congestion.on_link_lost()
        self._set_timer(math.inf)
        for request in self._requests.values():
            request.fail(failure)
        self._end_open_requests(failure)

    def _end_open_requests(self, failure: Mq9Error) -> None:
        ended, self._open_requests = self._open_requests, {}
        for on_reply in ended.values():
            on_reply(failure)

    def on_deliveries(self, deliveries: list[Delivery]) -> None:
        """Pass each message to its request, or to a subscription of the program."""
        self._nats.stats["in_msgs"] += len(deliveries)
        by_subscription: dict[bytes, list[Msg]] = {}
        # By token: replies to open requests, suggestions to move, and late replies.
        pushed: dict[bytes, list[Delivery]] = {}
        inbox_size = len(self._inbox)
        for delivery in deliveries:
            if delivery.sid != INBOX_SID:
                by_subscription.setdefault(delivery.sid, []).append(Msg(delivery, self._nats))
                continue
            token = delivery.subject[inbox_size:]
            request = self._requests.get(token)
            if request is None:
                pushed.setdefault(token, []).append(delivery)
                continue
            if request.parts is not None:
                msg = Msg(delivery, self._nats)
                if is_streamed(msg.headers):
                    request.parts.append(msg)
                    continue
            if not request.future.done():
                request.future.set_result(delivery)

        for token, arrived in pushed.items():
            if token in self._open_requests:
                self._open_requests[token](arrived)
            elif token == SUGGESTION and self._on_suggestion is not None:
                self._on_suggestion(arrived[-1].payload)
        for sid, batch in by_subscription.items():
            self._nats.on_messages(sid, batch)

    def on_server_error(self, text: str) -> None:
        """Fail the requests that an -ERR about permissions concerns.

        Other errors need nothing here: if the server also closes the link, all requests are
        retried.
        """
        if not text.lower().startswith("permissions violation"):
            return
        is_for_inbox = self._inbox.decode() in text  # then no reply can arrive
        for request in self._requests.values():
            if is_for_inbox or f'"{request.subject}"' in text:
                request.fail(
                    error("FORBIDDEN", reason=f"permissions violation for {request.subject}")
                )
        if is_for_inbox:
            self._end_open_requests(
                error("FORBIDDEN", reason="permissions violation for the inbox")
            )


def _outcome(future: asyncio.Future[Delivery], timeout_s: float) -> Delivery | Mq9Error:
    """Return the reply in a finished future, or its failure as an Mq9Error."""
    failure = future.exception()
    if failure is None:
        return future.result()
    return failure if isinstance(failure, Mq9Error) else error("TIMEOUT", seconds=timeout_s)


def _random_tokens() -> Iterator[list[bytes]]:
    """Yield batches of unpredictable tokens.

    One system call provides the random data for 64 tokens, because each call takes several
    microseconds.
    """
    token_bytes = TOKEN_CHARS // 2
    while True:
        spaced_tokens = secrets.token_bytes(64 * token_bytes).hex(" ", token_bytes)
        yield spaced_tokens.encode().split()
