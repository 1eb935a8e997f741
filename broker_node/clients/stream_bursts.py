"""Divides the publications of a JetStream client into bursts and single messages."""

from collections.abc import Callable, Iterator

from mq9.nats.frames import Publish


class ProcessedBurst(list[Publish]):
    """Messages that an `Api` has already processed. The session only counts them."""

    __slots__ = ()


def split(
    messages: list[Publish],
    process: Callable[[list[Publish]], int],
    is_burst: Callable[[bytes], bool],
) -> Iterator[Publish | list[Publish]]:
    """Yield the messages in order: as `ProcessedBurst`, as bursts with one subject, or singly.

    `process` handles the first messages of a list, and returns how many. The caller can pause
    after each item.

    An attempt of `process` examines all messages that it gets. Offering it the whole rest after
    each failure would take quadratic time. So an attempt gets only about twice as many messages as
    the previous one took, and the number of messages between failed attempts doubles.
    """
    position, end = 0, len(messages)
    attempt_size = end
    skip_count = 1
    while position < end:
        taken = process(messages[position : position + attempt_size])
        attempt_size = 2 * taken + 2
        if taken:
            yield ProcessedBurst(messages[position : position + taken])
            position += taken
            skip_count = 1
            continue

        next_attempt = min(position + skip_count, end)
        skip_count *= 2
        while position < next_attempt:
            # The parser gives consecutive equal subjects the same object.
            start, subject = position, messages[position].subject
            while position < end and messages[position].subject is subject:
                position += 1
            if position - start > 1 and is_burst(subject):
                yield messages[start:position]
            else:
                yield from messages[start:position]
