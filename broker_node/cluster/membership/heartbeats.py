"""Sends the heartbeats of this broker to the meta service, on a thread of its own.

An iteration of the event loop can take seconds if the broker gets little processor time. If
heartbeats waited for it, the session would end. Then other brokers would have to open all slots of
this one, and their sessions would end for the same reason.

The thread decides nothing: `on_reply` passes the replies on (broker_session.py). It stops sending
while the event loop hangs, so that other brokers take over the slots. An event loop that is working
gets more time (BUSY_S_MAX) than one that waits for a disk or a lock (BLOCKED_S_MAX).
"""

import logging
import threading
import time
from collections.abc import Callable
from typing import Final

import grpc

from meta_service.api.channels import (
    ConnectTimeout,
    channel_target,
    is_refusal,
    is_reply,
    request_metadata,
    trailing,
)
from meta_service.api.client import PAUSE_S, Access
from meta_service.api.nodes import Attempt, LeaderSearch, MetaNodes
from meta_service.api.rpc import LEADER_KEY, SERVICE, serialize
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import Clock
from mq9.common.net.address_book import Route
from mq9.common.net.certificates import ClusterTls

log = logging.getLogger("mq9.cluster")

BUSY_S_MAX: Final = 15.0  # for an iteration of the event loop that uses the processor
BLOCKED_S_MAX: Final = 2.5  # for an iteration that does not
_WORK_S: Final = 0.001  # processor time that proves that the event loop works

# Called on the thread, with a request that is about to be sent.
OnSend = Callable[[meta.HeartbeatRequest], None]
# Called on the thread, with the request, the time when it was sent, and the reply.
OnReply = Callable[[meta.HeartbeatRequest, float, meta.HeartbeatReply], None]


class HeartbeatThread:
    """Sends the request of the latest `update` again and again, until `pause` or `close`.

    Create it on the thread of the event loop, whose processor time it watches.
    """

    def __init__(
        self,
        nodes: MetaNodes,
        access: Access,
        clock: Clock,
        on_send: OnSend,
        on_reply: OnReply,
    ) -> None:
        self._nodes = nodes
        self._access = access
        self._now_s = clock.monotonic_s
        self._on_send = on_send
        self._on_reply = on_reply
        self._request: meta.HeartbeatRequest | None = None
        self._interval_s = self._timeout_s = 0.0
        # When the event loop last called `update`, and when it last used the processor.
        self._updated_s = self._worked_s = self._now_s()
        self._loop_thread = threading.get_ident()
        self._used_s = 0.0  # processor time of the event loop
        self._seq = 0
        self._search = LeaderSearch(nodes)
        self._channel: grpc.Channel | None = None  # to the destination of the search
        self._route: Route | None = None  # of the channel
        self._tls: ClusterTls | None = None  # what the channel uses
        self._connect_timeout = ConnectTimeout()
        self._woken = threading.Event()
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="mq9-heartbeat", daemon=True)

    def update(self, request: meta.HeartbeatRequest, interval_s: float, timeout_s: float) -> None:
        """Set the content of the next heartbeats. Each call also proves that the event loop runs.

        A new incarnation, or a change of the lost brokers, is sent at once.
        """
        before = self._request
        is_new = (
            before is None
            or before.incarnation != request.incarnation
            or before.lost_brokers != request.lost_brokers
        )
        self._interval_s, self._timeout_s = interval_s, timeout_s
        self._updated_s = self._worked_s = self._now_s()
        self._request = request
        if not self._thread.is_alive():
            self._thread.start()
        elif is_new:
            self._woken.set()

    def pause(self) -> None:
        """Send nothing until the next `update`."""
        self._request = None

    def close(self) -> None:
        """Stop. A heartbeat that waits for its reply is cancelled."""
        self._is_closed = True
        self._woken.set()
        channel = self._channel
        if channel is not None:
            channel.close()
        if self._thread.is_alive():
            self._thread.join()

    # --- On the thread ----------------------------------------------------------------------------

    def _run(self) -> None:
        while not self._is_closed:
            sent_s, request = self._now_s(), self._request
            wait_s = self._interval_s
            if request is not None and not self._is_loop_hanging(sent_s):
                is_answered = self._send(request, sent_s)
                wait_s = sent_s + self._interval_s - self._now_s() if is_answered else PAUSE_S
            self._woken.wait(max(0.0, wait_s))
            self._woken.clear()
        self._close_channel()

    def _is_loop_hanging(self, now_s: float) -> bool:
        """Return whether the event loop has been stuck in one iteration for too long."""
        used_s = _processor_time_s(self._loop_thread)
        if used_s - self._used_s > _WORK_S:
            self._used_s, self._worked_s = used_s, now_s
        return now_s - self._updated_s > BUSY_S_MAX or now_s - self._worked_s > BLOCKED_S_MAX

    def _send(self, latest: meta.HeartbeatRequest, sent_s: float) -> bool:
        """Send a heartbeat, and pass its reply on. Without one, change nodes and return False."""
        destination, previous_channel = self._search.destination, self._channel
        try:
            channel = self._connect(destination.address)
        except OSError as failure:  # The name has no address.
            self._choose_node(Attempt(destination.address), failure)
            return False
        if self._is_closed:  # `close` may have looked for the channel before it existed.
            return False
        self._seq += 1
        request = meta.HeartbeatRequest()
        request.CopyFrom(latest)
        request.seq = self._seq
        self._on_send(request)
        # The method is a stream in both directions, but a stream may have just one message.
        # Called as a unary method, it needs no further thread.
        call = channel.unary_unary(
            f"/{SERVICE}/Heartbeat", serialize, meta.HeartbeatReply.FromString
        )
        attempt = self._nodes.attempt(destination, self._route, reads_view=False)
        metadata = request_metadata(self._access.token, attempt)
        # The first call on a channel also waits for the connection.
        is_new_channel = channel is not previous_channel
        timeout_s = self._timeout_s + (self._connect_timeout.timeout_s if is_new_channel else 0)
        try:
            reply = call(request, timeout=timeout_s, metadata=metadata)
        except (grpc.RpcError, ValueError) as failure:  # ValueError: `close` has closed the channel
            if is_new_channel and not _is_from_node(failure):
                self._connect_timeout.on_no_reply()
            if not self._is_closed:
                self._choose_node(attempt, failure)
            return False
        if is_new_channel:
            self._connect_timeout.on_connected(self._now_s() - sent_s)
        self._nodes.on_reply(attempt)
        self._on_reply(request, sent_s, reply)
        return True

    def _choose_node(self, attempt: Attempt, failure: Exception) -> None:
        """Continue with the leader that the error names, or with the next node."""
        log.debug("no reply to a heartbeat from %s: %s", attempt.address, failure)
        self._close_channel()
        if _is_from_node(failure):
            leader = trailing(failure, LEADER_KEY)
            self._nodes.on_reply(attempt, leader)
            self._search.move_on(attempt.address, leader)
        else:
            is_refused = isinstance(failure, grpc.Call) and is_refusal(failure)
            self._nodes.on_no_reply(attempt, is_refused=is_refused)
            self._search.move_on(attempt.address)

    def _connect(self, address: str) -> grpc.Channel:
        """Return the channel to the current node. Raises OSError if its name has no address.

        A channel cannot change its certificates, so new ones need a new channel.
        """
        tls = self._access.certificates.latest() if self._access.certificates is not None else None
        if self._channel is None or tls is not self._tls:
            self._close_channel()
            self._tls, self._route = tls, self._nodes.find_blocking(address)
            target, options = channel_target(address, self._route, self._connect_timeout.timeout_s)
            if tls is None:
                self._channel = grpc.insecure_channel(target, options)
            else:
                cert, key, ca = (pem or None for pem in tls.contents)
                self._channel = grpc.secure_channel(
                    target, grpc.ssl_channel_credentials(ca, key, cert), options
                )
        return self._channel

    def _close_channel(self) -> None:
        channel, self._channel = self._channel, None
        if channel is not None:
            channel.close()


def _is_from_node(failure: Exception) -> bool:
    """Return whether the failure is the reply of a meta node, such as one that does not lead."""
    return isinstance(failure, grpc.Call) and is_reply(failure)


def _processor_time_s(thread: int) -> float:
    """Return the processor time that a thread has used.

    It is 0 on systems that do not report it. There, every long iteration counts as blocked.
    """
    clock_of = getattr(time, "pthread_getcpuclockid", None)
    return time.clock_gettime(clock_of(thread)) if clock_of is not None else 0.0
