"""Windows of clients for mailboxes that another broker serves.

    client          its broker                          the leader of the slot
    FETCH      -->  forwards the request           -->  waits for messages, and until the client may have more
    message    <--  pushes each message            <--  sends messages; the request stays in flight
    MSG.DONE   -->  forwards it, as any command    -->  acknowledges the message
                    waits until the client reads   <--  status 204: the request has used its credit, or STOP_WINDOW has arrived
                    forwards the request again     -->

The request is also repeated when the link breaks or the slot moves, so the window follows its slot to the next leader.
These repetitions are paced: a leader that opened all windows of a shard in one turn of its event loop could not renew its lease,
and would return them all again. So are all FETCH requests that have waited for a leader.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgspec

from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.view import ClusterView
from broker_node.commands.forwardable import Forwardable
from broker_node.commands.request import Request, Route
from broker_node.commands.windows import END, check_windows
from broker_node.mailbox.reading.ack_processor import SINGLE, Outcome
from mq9.errors import error
from mq9.protocol.message import Fetched
from mq9.protocol.requests import decode, fetch_decoder

_READY_S: Final = 0.05  # how often the broker looks whether a slow client can take more messages
REPEATS_MAX: Final = 200  # in one round; they take a leader about 40 ms
ROUND_S: Final = 0.1

OnWindow = Callable[["RelayedWindow"], None]


def _is_awaited(request: Request) -> bool:
    return bool(request.reply_to) and request.client.presence.is_connected


class RelayedWindows:
    """The open windows of the clients of this broker for which other brokers have served messages, or will."""

    def __init__(
        self, view: ClusterView, hooks: LoopHooks, forward: Callable[[Request], None]
    ) -> None:
        """`forward` sends a request to the broker that serves its slot."""
        self._view = view
        self._hooks = hooks
        self._forward = forward
        self._windows: WeakValueDictionary[tuple[int, bytes], RelayedWindow] = WeakValueDictionary()
        self.paused: set[Request] = set()  # their clients are slow, or they are in `_repeats`
        self._repeats: deque[Request] = deque()  # for later rounds
        self._repeated = 0  # in this round

    def has_paused(self, client_id: int) -> bool:
        return any(window.client.id == client_id for window in self.paused)

    def _continue(self, window: RelayedWindow) -> None:
        """Ask for the next messages, unless the client is gone or slow."""
        self.paused.discard(window)
        if not _is_awaited(window):
            return
        if not window.client.is_ready():
            self.paused.add(window)
            self._hooks.call_later(_READY_S, partial(self._continue, window))
            return
        window.deadline_s = 0.0
        self._forward(window)

    def _repeat(self, request: Request) -> None:
        if not self._postpone(request):
            self._forward(request)

    def postpone_fetch(self, request: Forwardable) -> bool:
        """A request has waited for a leader. True: it is a FETCH, and a later round forwards it, because this one is full."""
        if not isinstance(request, Request) or request.command.name != "MSG.FETCH":
            return False
        return _is_awaited(request) and self._postpone(request)

    def _postpone(self, request: Request) -> bool:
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
        """A request that needs no relay may replace or end a paused window, whose slot has moved to this broker."""
        former = self._windows.get((request.client.id, request.reply_to))
        is_for_window = request.command.name == "MSG.FETCH" and b"window" in request.payload
        if is_for_window and former is not None and former in self.paused:
            former.reply_to = b""

    def relayed(self, request: Request) -> Request:
        """A request of a client, as this broker can forward it. Raises INVALID_REQUEST if another broker knows no windows."""
        if (
            request.command.name != "MSG.FETCH"
            or b"window" not in request.payload
            or type(request) is not Request
        ):
            return request
        body = decode(fetch_decoder, request.payload)
        if body.config is None or body.config.window is None:
            return request
        check_windows(self._view.feature_level)
        key = request.client.id, request.reply_to
        if (former := self._windows.pop(key, None)) is not None:
            former.reply_to = b""  # the client replaces or ends it
        if not body.config.window:
            return request
        window = RelayedWindow(request, body.group_name or "", self._continue, self._repeat)
        self._windows[key] = window
        return window


class RelayedWindow(Request):
    """The request that has opened one of them."""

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
        self.author, self.is_authorized, self.may_reply = (
            request.author,
            request.is_authorized,
            request.may_reply,
        )
        self.slot = request.slot
        self.group = group
        self.is_refused = False  # the client has unsubscribed, or has lost its grant
        self._has_begun = False
        self._size = request.size
        self.inbox = request.reply_to  # `reply_to` is empty after the end of the window
        self._continue = continue_window
        self._repeat = repeat_window

    @property
    def size(self) -> int:
        """The same while the forwarder counts it, also if the window ends meanwhile."""
        return self._size

    def repeat(self) -> None:
        """Its slot has left the broker that had it: forward it again, now or soon."""
        self._repeat(self)

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        """The other broker has leased these messages to the client, perhaps just before the end of the window."""
        if not self._has_begun:
            self._begin()
        received = 0 if self.is_refused else self.push_to(self.inbox, messages, fence)
        if received < len(messages):
            self.reply_to, self.is_refused = b"", True
            self._release([each.msg_id for each in messages[received:]], fence)

    def _begin(self) -> None:
        """The client works on the messages that it gets. A repetition of the request must not take them away."""
        body = msgspec.json.decode(self.payload)
        body["config"]["hold"] = True
        body.pop("force_deliver", None)
        self.payload, self._has_begun = msgspec.json.encode(body), True

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """The end of a part of the window, or the last reply."""
        if header.startswith(b"NATS/1.0 204") and header != END:
            self._continue(self)
        else:
            super().respond(payload, header)

    def on_ended_elsewhere(self, result: bytes) -> None:
        """A window has no timeout, so its client would wait for ever."""
        super().on_ended_elsewhere(result)
        if self.reply_to:
            self.reply_error(
                error("UNAVAILABLE", reason="the broker of the mailbox has ended the window")
            )

    def _release(self, msg_ids: list[int], fence: str) -> None:
        """Return messages that the client has not received."""
        fields = {
            "group_name": self.group,
            "msg_ids": msg_ids,
            "fence": fence,
            "mode": SINGLE,
            "outcome": Outcome.RELEASE,
        }
        route = self.broker.route(self.subject.replace(b".FETCH.", b".ACK.", 1))._replace(
            owner_hash=self.owner_hash
        )
        request = Request(self.broker, self.client, route, b"", b"", msgspec.json.encode(fields))
        request.is_authorized = True
        self.broker.process(request)
