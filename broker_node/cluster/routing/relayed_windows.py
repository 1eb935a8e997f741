"""Relays the windows of this broker's clients to the brokers that serve their mailboxes.

    client          its broker                 the leader of the slot
    FETCH      -->  forwards the request  -->  waits for messages, and for capacity in the window
    message    <--  pushes each message   <--  sends messages; the request stays in flight
    MSG.DONE   -->  forwards it           -->  acknowledges the message
                    waits until the       <--  status 204: the request has used its credit,
                    client reads               or STOP_WINDOW has arrived
                    forwards it again     -->

The request is also repeated when the link breaks or the slot moves, so the window follows its slot
to the next leader. These repetitions are paced, in rounds of at most REPEATS_MAX: a leader that
opened all windows of a shard in one iteration of its event loop could not renew its lease, and
would return them all again. All FETCH requests that have waited for a leader share these rounds.

A window is ended by emptying `reply_to` of its request, which is then never forwarded again.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from broker_node.base.loop_hooks import LoopHooks
from broker_node.commands.forwardable import Forwardable
from broker_node.commands.request import Request, Route
from broker_node.commands.windows import END
from broker_node.mailbox.reading.ack_processor import SINGLE, Outcome
from mq9.errors import error
from mq9.protocol.message import Fetched
from mq9.protocol.requests import decode, fetch_decoder

_READY_CHECK_S: Final = 0.05  # how often the broker checks whether a slow client can take more
# Requests in one round. They take a leader about 40 ms, or a few if it postpones them, as it does
# with most windows (mailbox/reading/postponed_windows.py).
REPEATS_MAX: Final = 200
ROUND_S: Final = 0.02

OnWindow = Callable[["RelayedWindow"], None]


def _is_awaited(request: Request) -> bool:
    """Return whether a connected client still wants replies to this request."""
    return bool(request.reply_to) and request.client.presence.is_connected


class RelayedWindows:
    """Tracks the relayed windows of this broker's clients, and decides when to forward them."""

    def __init__(self, hooks: LoopHooks, forward: Callable[[Request], None]) -> None:
        """`forward` sends a request to the broker that serves its slot."""
        self._hooks = hooks
        self._forward = forward
        # By client and reply subject. A window lives as long as its request is in flight or waits.
        self._windows: WeakValueDictionary[tuple[int, bytes], RelayedWindow] = WeakValueDictionary()
        # The requests that wait here: for a slow client, or in `_repeats`.
        self.paused: set[Request] = set()
        self._repeats: deque[Request] = deque()  # requests that wait for a later round
        self._repeated = 0  # requests in this round; 0: no round is running

    def has_paused(self, client_id: int) -> bool:
        """Return whether a request of the client waits here to be forwarded."""
        return any(window.client.id == client_id for window in self.paused)

    def _continue(self, window: RelayedWindow) -> None:
        """Ask for the next messages, unless the client is gone or slow."""
        self.paused.discard(window)
        if not _is_awaited(window):
            return
        if not window.client.is_ready():
            self.paused.add(window)
            self._hooks.call_later(_READY_CHECK_S, partial(self._continue, window))
            return
        window.deadline_s = 0.0
        self._forward(window)

    def _repeat(self, request: Request) -> None:
        """Forward a request now if this round has capacity, and otherwise in a later round."""
        if not self._postpone(request):
            self._forward(request)

    def postpone_fetch(self, request: Forwardable) -> bool:
        """Pace a request that has waited for a leader, if it is a FETCH.

        Return True if a later round forwards it, and False if the caller must do so now.
        """
        if not isinstance(request, Request) or request.command.name != "MSG.FETCH":
            return False
        return _is_awaited(request) and self._postpone(request)

    def _postpone(self, request: Request) -> bool:
        """Queue a request for a later round and return True, or count it for this round."""
        if self._repeated >= REPEATS_MAX:
            self.paused.add(request)
            self._repeats.append(request)
            return True
        if not self._repeated:
            self._hooks.call_later(ROUND_S, self._begin_round)
        self._repeated += 1
        return False

    def _begin_round(self) -> None:
        self._repeated = 0
        while self._repeats and self._repeated < REPEATS_MAX:
            request = self._repeats.popleft()
            self.paused.discard(request)
            if _is_awaited(request):
                self._repeat(request)

    def on_served_here(self, request: Request) -> None:
        """End the paused window that a FETCH replaces, if this broker now serves its slot itself.

        Such a FETCH does not pass `relayed`, which ends the former window in all other cases.
        """
        if request.command.name != "MSG.FETCH" or b"window" not in request.payload:
            return
        former = self._windows.get((request.client.id, request.reply_to))
        if former is not None and former in self.paused:
            former.reply_to = b""

    def relayed(self, request: Request) -> Request:
        """Return the request to forward: a `RelayedWindow` if it opens a window, otherwise itself.

        Raises INVALID_REQUEST if the body of such a FETCH is not valid.
        """
        # The search for the word saves decoding the body of a FETCH without a window.
        if request.command.name != "MSG.FETCH" or b"window" not in request.payload:
            return request
        if type(request) is not Request:
            return request  # For example, it is a relayed window already.
        body = decode(fetch_decoder, request.payload)
        if body.config is None or body.config.window is None:
            return request
        key = request.client.id, request.reply_to
        if (former := self._windows.pop(key, None)) is not None:
            former.reply_to = b""  # The client replaces or ends this window.
        if body.config.window == 0:  # The request only ends a window.
            return request
        window = RelayedWindow(request, body.group_name or "", self._continue, self._repeat)
        self._windows[key] = window
        return window


class RelayedWindow(Request):
    """The FETCH request that has opened a window on another broker."""

    __slots__ = (
        "__weakref__",
        "_continue",
        "_has_begun",
        "_repeat",
        "_size",
        "group",
        "inbox",
        "is_refused",
    )

    def __init__(
        self, request: Request, group: str, continue_window: OnWindow, repeat_window: OnWindow
    ) -> None:
        route = Route(request.subject, request.command, request.argument, request.owner_hash)
        super().__init__(
            request.broker, request.client, route, request.reply_to, request.header, request.payload
        )
        self.author = request.author
        self.is_authorized = request.is_authorized
        self.may_reply = request.may_reply
        self.slot = request.slot
        self.group = group
        self.is_refused = False  # the client has unsubscribed, or has lost its grant
        self._has_begun = False  # the first messages have arrived
        self._size = request.size
        self.inbox = request.reply_to  # `reply_to` is empty after the end of the window
        self._continue = continue_window
        self._repeat = repeat_window

    @property
    def size(self) -> int:
        """The original size, so that the forwarder subtracts as much as it has added.

        The payload and the reply subject of a window can change while it is in flight.
        """
        return self._size

    def repeat(self) -> None:
        """Forward the request again, now or in a later round. See `Forwarder.forward_again`."""
        self._repeat(self)

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        """Push leased messages to the client, and release those that it does not receive.

        This uses `inbox`, because the leader may have leased them just before the window ended.
        """
        if not self._has_begun:
            self._begin()
        received = 0 if self.is_refused else self.push_to(self.inbox, messages, fence)
        if received < len(messages):
            self.reply_to, self.is_refused = b"", True
            self._release([each.msg_id for each in messages[received:]], fence)

    def _begin(self) -> None:
        """Rewrite the request so that a repetition leaves the client the messages that it holds."""
        body = msgspec.json.decode(self.payload)
        body["config"]["hold"] = True
        body.pop("force_deliver", None)
        self.payload, self._has_begun = msgspec.json.encode(body), True

    def send_reply(self, payload: bytes, header: bytes) -> None:
        """Continue the window if only one part of it has ended, or pass its last reply on."""
        if header.startswith(b"NATS/1.0 204") and header != END:
            self._continue(self)
        else:
            super().send_reply(payload, header)

    def on_ended_elsewhere(self, result: bytes) -> None:
        """Tell the client that the window has ended: it has no timeout, and would wait for ever."""
        super().on_ended_elsewhere(result)
        if self.reply_to:
            self.reply_error(
                error("UNAVAILABLE", reason="the broker of the mailbox has ended the window")
            )

    def _release(self, msg_ids: list[int], fence: str) -> None:
        """Give messages that the client has not received back to their consumer group."""
        fields = {
            "group_name": self.group,
            "msg_ids": msg_ids,
            "fence": fence,
            "mode": SINGLE,
            "outcome": Outcome.RELEASE,
        }
        ack_subject = self.subject.replace(b".FETCH.", b".ACK.", 1)
        route = self.broker.route(ack_subject)._replace(owner_hash=self.owner_hash)
        request = Request(self.broker, self.client, route, b"", b"", msgspec.json.encode(fields))
        request.is_authorized = True
        self.broker.process(request)
