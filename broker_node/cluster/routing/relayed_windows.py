"""Windows of clients for mailboxes that another broker serves.

    client          its broker                          the leader of the slot
    FETCH      -->  forwards the request           -->  waits for messages, and until the client may have more
    message    <--  pushes each message            <--  replies with messages, and ends its part of the window
                    forwards the request again     -->
    MSG.DONE   -->  forwards it, as any command    -->  acknowledges the message

So the window follows its slot to the next leader, and the links between brokers carry only ordinary requests and replies.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakSet

import msgspec

from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.view import ClusterView
from broker_node.commands.request import Request, Route
from broker_node.commands.windows import check_windows
from broker_node.mailbox.reading.ack_processor import SINGLE, Outcome
from mq9.protocol.message import Fetched
from mq9.protocol.requests import decode, fetch_decoder

_READY_S: Final = 0.05  # how often the broker looks whether a slow client can take more messages


class RelayedWindows:
    """The open windows of the clients of this broker for which other brokers have served messages, or will."""

    def __init__(self, view: ClusterView, hooks: LoopHooks, forward: Callable[[Request], None]) -> None:
        """`forward` sends a request to the broker that serves its slot."""
        self._view = view
        self._hooks = hooks
        self._forward = forward
        self._windows: WeakSet[RelayedWindow] = WeakSet()

    def relayed(self, request: Request) -> Request:
        """A request of a client, as this broker can forward it. Raises INVALID_REQUEST if another broker knows no windows."""
        if request.command.name != "MSG.FETCH" or b"window" not in request.payload or type(request) is not Request:
            return request
        body = decode(fetch_decoder, request.payload)
        if body.config is None or body.config.window is None:
            return request
        check_windows(self._view.feature_level)
        for window in self._windows:
            if (window.client, window.reply_to) == (request.client, request.reply_to):
                window.reply_to = b""  # the client replaces or ends it
        if not body.config.window:
            return request
        window = RelayedWindow(request, body.group_name or "", self._hooks, self._forward)
        self._windows.add(window)
        return window


class RelayedWindow(Request):
    """The request that has opened one of them."""

    __slots__ = ("__weakref__", "_forward", "_hooks", "_inbox", "group")

    def __init__(self, request: Request, group: str, hooks: LoopHooks, forward: Callable[[Request], None]) -> None:
        route = Route(request.subject, request.command, request.argument, request.owner_hash)
        super().__init__(request.broker, request.client, route, request.reply_to, request.header, request.payload)
        self.author, self.is_admitted, self.may_reply = request.author, request.is_admitted, request.may_reply
        self.slot = request.slot
        self.group = group
        self._inbox = request.reply_to  # `reply_to` is empty after the end of the window
        self._hooks = hooks
        self._forward = forward

    @property
    def size(self) -> int:
        """The same while the forwarder counts it, also if the window ends meanwhile."""
        return len(self.payload) + len(self.header) + len(self.subject) + len(self._inbox)

    def respond_messages(self, messages: list[Fetched], fence: str) -> None:
        """The other broker has leased these messages to the client, perhaps just before the end of the window."""
        received = self.push_to(self._inbox, messages, fence)
        if received < len(messages):
            self.reply_to = b""  # the client has unsubscribed, so this is the end of the window
            self._release([each.msg_id for each in messages[received:]], fence)

    def respond(self, payload: bytes, header: bytes = b"") -> None:
        """The end of a part of the window, or the last reply."""
        if header.startswith(b"NATS/1.0 204") and b"mq9-count: 0\r" not in header:
            self._continue()
        else:
            super().respond(payload, header)

    def _continue(self) -> None:
        """Ask for the next messages, unless the client is gone or slow."""
        if not self.reply_to or not self.client.presence.is_connected:
            return
        if not self.client.is_ready():
            self._hooks.call_later(_READY_S, self._continue)
            return
        body = msgspec.json.decode(self.payload)
        body["config"]["hold"] = True  # the client works on the messages that it has
        body.pop("force_deliver", None)
        self.payload = msgspec.json.encode(body)
        self.deadline_s = 0.0
        self._forward(self)

    def _release(self, msg_ids: list[int], fence: str) -> None:
        """Return messages that the client has not received."""
        fields = {"group_name": self.group, "msg_ids": msg_ids, "fence": fence, "mode": SINGLE, "outcome": Outcome.RELEASE}
        route = self.broker.route(self.subject.replace(b".FETCH.", b".ACK.", 1))._replace(owner_hash=self.owner_hash)
        request = Request(self.broker, self.client, route, b"", b"", msgspec.json.encode(fields))
        request.is_admitted = True
        self.broker.process(request)
