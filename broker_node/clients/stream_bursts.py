"""Divides the publications of a JetStream client into bursts, and into messages that need the usual way."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from mq9.nats.frames import Publish


class Processed(list[Publish]):
    """Messages that the session only has to count."""

    __slots__ = ()


def split(
    messages: list[Publish],
    process: Callable[[list[Publish]], int],
    is_burst: Callable[[bytes], bool],
) -> Iterator[Publish | list[Publish]]:
    """`process` takes the first messages of a list, and returns how many. The caller can pause after each result.

    An attempt examines all messages that it gets. So attempts get shorter and rarer when they fail.
    """
    position, end = 0, len(messages)
    window, skipped = end, 1
    while position < end:
        count = process(messages[position : position + window])
        window = 2 * count + 2
        if count:
            yield Processed(messages[position : position + count])
            position, skipped = position + count, 1
            continue
        stop, skipped = min(position + skipped, end), 2 * skipped
        while position < stop:
            start, subject = position, messages[position].subject
            while position < end and messages[position].subject is subject:
                position += 1
            if position - start > 1 and is_burst(subject):
                yield messages[start:position]
            else:
                yield from messages[start:position]
