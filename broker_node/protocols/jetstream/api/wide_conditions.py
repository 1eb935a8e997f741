"""Lets a publication or an atomic batch wait for the search that its conditions with wildcards need."""

from __future__ import annotations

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
    """Call `then`, at once if the patterns have few subjects. `conditions.last_staged` knows them during this call."""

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
            run((yield from search(stream, patterns)), call)
        finally:
            shares.add(account, -size_bytes)

    shares, account, audit = stream.host.batch_bytes, request.account.name, request.partition.audit
    if (found := search_briefly(stream, patterns) if patterns else {}) is not None:
        run(found, then)
    elif shares.has_room(account, size_bytes):
        steps = scan(then if audit is None else audit.bind(then))
        next(steps)
        run_scan(request, stream, steps)
    else:
        raise JetStreamError(429, 10167, "too many requests")
