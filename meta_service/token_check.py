"""Rejects calls without the cluster token, and notices if that locks the brokers out."""

import math
from collections.abc import Awaitable, Callable
from typing import Any, Final

import grpc

from meta_service.api.rpc import SERVICE
from mq9.common.base.clock import Clock
from mq9.common.net.rotation import has_bearer_token

_HEARTBEAT: Final = f"/{SERVICE}/Heartbeat"
# A running broker tries a node that has returned within this time, and then keeps trying.
_RETRY_S: Final = 3.0


class TokenCheck(grpc.aio.ServerInterceptor):  # type: ignore[misc]  # grpc has no types
    """Lets a call pass if it has one of the accepted tokens."""

    def __init__(self, tokens: tuple[str, ...], clock: Clock) -> None:
        self._tokens = tokens
        self._clock = clock
        self._has_accepted_broker = False
        self._listening_s = math.inf
        self._rejected_s = -math.inf  # the last heartbeat with another token

    def on_listening(self) -> None:
        self._listening_s = self._clock.monotonic_s()

    def problem(self) -> str:
        """Return why running brokers may be unable to use this node; empty if they can.

        Silence is no problem, because in a cold start the brokers may wait for this node.
        """
        since_s = self._clock.monotonic_s() - _RETRY_S
        if self._has_accepted_broker:
            return ""
        if self._rejected_s > since_s:
            return "the running brokers send a token that this node does not accept"
        return "no broker has shown its token yet" if self._listening_s > since_s else ""

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> grpc.RpcMethodHandler:
        sent = dict(handler_call_details.invocation_metadata or ()).get("authorization", "")
        sent = sent if isinstance(sent, bytes) else sent.encode()
        is_heartbeat = handler_call_details.method == _HEARTBEAT
        if not has_bearer_token(sent, self._tokens):
            if is_heartbeat:
                self._rejected_s = self._clock.monotonic_s()
            return _REJECT
        self._has_accepted_broker |= is_heartbeat
        return await continuation(handler_call_details)


async def _reject(_: Any, context: grpc.aio.ServicerContext) -> Any:
    reason = "the token is missing or wrong: set MQ9_CLUSTER_TOKEN to that of the meta nodes"
    await context.abort(grpc.StatusCode.UNAUTHENTICATED, reason)
    yield


# The handler of streams can reject any kind of call, because it reads no request.
_REJECT: Final = grpc.stream_stream_rpc_method_handler(_reject)
