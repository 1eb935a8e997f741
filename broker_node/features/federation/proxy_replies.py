"""Replies to the requests for a subtask in another cluster, from its proxy where that is possible.

A parent uses the id of its subtask at once, and in each replay. These requests must neither find
the task missing while it is in the outbox, nor fail during an outage.

The proxy fetches the result before it wakes the parent, and keeps it until the parent has
completed. A replay thus needs the link only for files and live output.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from broker_node.core import Done, Request, wait
from broker_node.features.federation.forwarding import forward, target_of, within
from broker_node.features.federation.proxy_store import Proxy
from broker_node.features.federation.remote_tasks import RemoteTasks
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import FETCH_WAIT_MS_MAX
from mq9.errors import NotFound, UnavailableError, error
from mq9.protocol.reason import short_reason
from mq9.protocol.replies import OK, success
from mq9.protocol.requests import (
    TaskGetRequest,
    bounded,
    decode,
    task_cancel_decoder,
    task_get_decoder,
)
from mq9.protocol.task_states import TaskState

_PATIENCE_S: Final = 2.0  # It is well below the timeouts of the clients.
_AFTER_ALL: Final = 1 << 31  # From this generation on, `after` means the end of the task.


class _StreamRequest(msgspec.Struct):
    after: str | None = None
    max_wait_ms: int | None = None


_stream_requests: Final = msgspec.json.Decoder(_StreamRequest)


async def reply_for(request: Request, header: bytes, body: bytes) -> bytes:
    """Return the reply to a request for any remote task. Raises its error."""
    proxy = _proxy_of(request)
    command = request.command.name
    if proxy is None:
        return await forward(request, header, body)
    if command == "TASK.GET":
        return await _get(request, body)
    if command == "TASK.STREAM":
        return await _stream(request, body)
    if command == "TASK.CANCEL" and not proxy.has_ended:
        return await _cancel(request, proxy, body)

    # All other requests need the subtask itself.
    proxy = await _wait_while(request, _PATIENCE_S, lambda proxy: proxy.is_on_its_way)
    if proxy is None or proxy.has_arrived:
        return await forward(request, header, body)
    if not proxy.has_ended:
        raise error("UNAVAILABLE", reason="the subtask has not reached its cluster yet")
    if command == "TASK.CANCEL" and proxy.node.state is TaskState.CANCELED:
        return OK
    raise error("TASK_ENDED", task=proxy.node.task.decode(), state=proxy.node.state)


def _proxy_of(request: Request) -> Proxy | None:
    return request.partition.parts[RemoteTasks].proxies.store.durable(*target_of(request))


def _seconds(max_wait_ms: int | None) -> float:
    return bounded("max_wait_ms", max_wait_ms, 0, 0, FETCH_WAIT_MS_MAX) / 1000


async def _wait_while(
    request: Request, limit_s: float, must_wait: Callable[[Proxy], bool]
) -> Proxy | None:
    """Return the proxy when the condition has ended, or after the time."""
    partition = request.partition
    until_s = partition.clock.monotonic_s() + limit_s
    while (proxy := _proxy_of(request)) is not None and must_wait(proxy):
        if partition.clock.monotonic_s() >= until_s:
            break
        await wait(partition.parts[RemoteTasks].proxies.store.wait, proxy, until_s)
        if partition.transfers.is_closed:
            raise error("UNAVAILABLE", reason="the subtask is moving to another broker")
    return proxy


def _without_wait(body: bytes) -> bytes:
    """Return the body of a request that has already waited here, for the peer."""
    return msgspec.json.encode(msgspec.json.decode(body) | {"max_wait_ms": 0})


async def _get(request: Request, body: bytes) -> bytes:
    """Return the reply to TASK.GET.

    The proxy replies until the subtask has arrived. After that, it serves only requests for the
    state: with a stored result, at the end of a wait for the end, or while the peer is silent.
    """
    query = decode(task_get_decoder, request.payload)
    wants_only_state = _wants_only_state(query)
    awaits_end = wants_only_state and (query.after or 0) >= _AFTER_ALL
    wait_s = _seconds(query.max_wait_ms)

    def must_wait(proxy: Proxy) -> bool:
        return not proxy.has_ended if awaits_end else proxy.is_on_its_way

    before = _proxy_of(request)
    proxy = await _wait_while(request, wait_s, must_wait)
    has_waited = proxy != before
    if has_waited:
        body = _without_wait(body)
    if proxy is not None and not proxy.has_arrived:
        return _known_state(request, proxy)
    if proxy is None or not wants_only_state:
        return await forward(request, b"", body)

    if proxy.node.state is TaskState.COMPLETED:
        if proxy.outcome:
            return proxy.outcome
        return await forward(request, b"", body)
    if awaits_end and (has_waited or not proxy.has_ended):
        return _known_state(request, proxy)
    # The peer may know more, for example that somebody has retried the task.
    try:
        limit_s = _PATIENCE_S if has_waited else _PATIENCE_S + wait_s
        return await within(request, limit_s, forward(request, b"", body))
    except UnavailableError, NotFound:
        if wait_s and not proxy.has_ended:
            raise  # After an immediate reply, the client would poll without a pause.
        return _known_state(request, proxy)


def _wants_only_state(query: TaskGetRequest) -> bool:
    wants_more = query.why or query.details or query.expiry or query.questions_mark is not None
    return query.limit == 0 and not wants_more


def _known_state(request: Request, proxy: Proxy) -> bytes:
    """Return the reply to TASK.GET for the latest report."""
    if proxy.outcome:
        return proxy.outcome
    node = proxy.node
    clock = request.partition.clock
    more: dict[str, object] = {"reason": node.redacted_reason} if node.reason else {}
    if node.question_id:
        more["question_id"] = node.question_id
    if proxy.is_on_its_way:
        text = "it is on its way to the other cluster"
        peer = request.partition.parts[RemoteTasks].outbox.peer_of(node.address)
        if not peer.is_connected:
            text += f"; there is no link to the cluster {peer.name}"
        more["waiting"] = {"code": "queued", "text": text}
    return success(
        task=node.task.decode(),
        state=node.state,
        generation=node.generation if proxy.has_arrived else 0,
        attempt=node.attempt,
        created_ms=shown_ms(clock, node.created_ms),
        updated_ms=shown_ms(clock, node.updated_ms),
        events=(),
        **more,
    )


async def _stream(request: Request, body: bytes) -> bytes:
    """Return the reply to TASK.STREAM, which has no parts until the subtask has arrived."""
    query = decode(_stream_requests, request.payload)
    before = _proxy_of(request)
    wait_s = _seconds(query.max_wait_ms)
    proxy = await _wait_while(request, wait_s, lambda proxy: proxy.is_on_its_way)
    if proxy is not None and not proxy.has_arrived:
        return success(parts=(), next=query.after or "0.0", ended=proxy.has_ended)
    return await forward(request, b"", body if proxy == before else _without_wait(body))


async def _cancel(request: Request, proxy: Proxy, body: bytes) -> bytes:
    """Cancel an open subtask: at once if the peer answers, and otherwise through the outbox."""
    partition = request.partition
    if proxy.has_arrived:
        try:
            return await within(request, _PATIENCE_S, forward(request, b"", body))
        except UnavailableError:
            partition.check_open()
    reason = short_reason(decode(task_cancel_decoder, body).reason or "")

    def stage(done: Done) -> None:
        with partition.durable.commit.atomic():
            partition.parts[RemoteTasks].proxies.cancel(*target_of(request), reason)
            partition.durable.commit.then(done)

    await wait(stage)
    return OK
