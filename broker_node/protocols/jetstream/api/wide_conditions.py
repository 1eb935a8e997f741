"""Lets a publication or an atomic batch wait for the search that its conditions need.

A condition with wildcards can need a long search (../streams/conditions.py), but a message is
checked and staged in one iteration. So the search runs first. Its result is in
`Streams.last_matches` only during the call that follows it, because any later change could make it
wrong.
"""

from collections.abc import Callable, Collection

from broker_node.core import Request, Scan
from broker_node.protocols.jetstream.api.stream_gets import run_scan
from broker_node.protocols.jetstream.streams.conditions import search, search_briefly
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.stream import Stream


def after_search(
    request: Request,
    stream: Stream,
    patterns: Collection[bytes],
    then: Callable[[], None],
    size_bytes: int,
) -> None:
    """Search the last sequences of the patterns, and call `then`; at once if the search is short.

    `conditions.last_staged` knows them during this call. While a long search runs, the
    `size_bytes` of the waiting messages count for their account. Raises 10167 if they do not fit.
    """
    shares = stream.host.batch_bytes
    account = request.account.name

    def run(found: dict[bytes, int], call: Callable[[], None]) -> None:
        stream.owner.last_matches[stream] = found
        try:
            call()
        finally:
            stream.owner.last_matches.pop(stream, None)

    def scan(call: Callable[[], None]) -> Scan:
        shares.add(account, size_bytes)
        try:
            yield 0  # from here, the memory is also released if the scan is dropped
            found = yield from search(stream, patterns)
            run(found, call)
        finally:
            shares.add(account, -size_bytes)

    found = search_briefly(stream, patterns) if patterns else {}
    if found is not None:
        run(found, then)
    elif shares.has_capacity(account, size_bytes):
        audit = request.partition.audit
        steps = scan(then if audit is None else audit.bind(then))
        next(steps)
        run_scan(request, stream, steps)
    else:
        raise JetStreamError(429, 10167, "too many requests")
