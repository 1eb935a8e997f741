"""Refuses the requests that a broker means for another cluster (meta_service/api/nodes.py).

Such a broker has dialled an address that one of its own meta nodes once had. Broker names repeat
between clusters, so its heartbeats and registrations could otherwise pass for those of ours.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

import grpc

from meta_service.api.rpc import CLUSTER_KEY, OTHER_CLUSTER
from meta_service.watch_cache import WatchCache


class ClusterCheck(grpc.aio.ServerInterceptor):  # type: ignore[misc]  # grpc has no types
    """Lets a call pass if it names the cluster of this node, or none."""

    def __init__(self, cache: WatchCache) -> None:
        self._cache = cache

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Any]], handler_call_details: Any
    ) -> grpc.RpcMethodHandler:
        named = dict(handler_call_details.invocation_metadata or ()).get(CLUSTER_KEY)
        if named is not None and named != self._cache.view.config.cluster_id.hex():
            return _REFUSE
        return await continuation(handler_call_details)


async def _refuse(_: Any, context: grpc.aio.ServicerContext) -> Any:
    await context.abort(grpc.StatusCode.UNAVAILABLE, OTHER_CLUSTER)
    yield


# The handler of streams can refuse any kind of call, because it reads no request.
_REFUSE: Final = grpc.stream_stream_rpc_method_handler(_refuse)
