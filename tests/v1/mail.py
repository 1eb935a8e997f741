"""Fills mailboxes with numbered messages, and reads them from subscriptions, over plain sockets."""

import socket
from collections import Counter
from collections.abc import Iterable, Iterator

from tests.support.raw import Closed, Frame, RawClient
from tests.support.server import ServerProcess

PUSHED = b"$mq9.AI.MAILBOX.MSG."
SMALL_BUFFER_BYTES = 16 * 1024


def make(server: ServerProcess, box: str) -> None:
    assert server.raw().call(b"$mq9.AI.MAILBOX.CREATE", {"name": box})["error"] == ""


def fill(server: ServerProcess, box: str, numbers: Iterable[int], size_bytes: int = 16) -> None:
    """Store one message for each number. Returns when all are durable."""
    sender = server.raw()
    subject = b"$mq9.AI.MSG.SEND." + box.encode()
    *first, last = (b"%d" % number for number in numbers)
    for text in first:
        sender.pub(subject, text.ljust(size_bytes))
    reply = sender.call(subject, last.ljust(size_bytes))  # the broker stores them in order
    assert reply["error"] == "", reply


def member(
    server: ServerProcess, box: str, group: bytes = b"", *, is_slow: bool = False
) -> tuple[RawClient, bytes]:
    """A new client that subscribes to a mailbox, and its subscription id. A slow one has a small buffer."""
    client = server.raw()
    if is_slow:
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SMALL_BUFFER_BYTES)
    return client, client.sub(PUSHED + box.encode() + b".*", group)


def numbers(frames: Iterable[Frame]) -> list[int]:
    """The numbers of the pushed messages."""
    return [
        int(frame.payload)
        for frame in frames
        if frame.verb in (b"MSG", b"HMSG") and frame.subject.startswith(PUSHED)
    ]


def read(client: RawClient, count: int) -> list[int]:
    """The numbers of the next `count` pushed messages."""
    return [number for _ in range(count) for number in numbers([client.next_frame()])]


def read_all(client: RawClient, until: int) -> Iterator[int]:
    """The numbers of the pushed messages up to the one with the number `until`."""
    while True:
        for number in numbers([client.next_frame()]):
            yield number
            if number == until:
                return


def frames_to_end(client: RawClient) -> list[Frame]:
    """The remaining complete frames of a connection that the server has closed."""
    frames: list[Frame] = []
    try:
        while True:
            frames.append(client.next_frame())
    except Closed:
        return frames


def read_to_end(client: RawClient) -> list[int]:
    """The numbers of the messages in `frames_to_end`."""
    return numbers(frames_to_end(client))


def is_marked(frame: Frame) -> bool:
    """Whether the headers say that another client may have received the message before."""
    return int(frame.headers.get("mq9-deliveries", "1")) > 1


def difference(expected: Iterable[int], received: Iterable[int]) -> tuple[list[int], list[int]]:
    """The numbers that were lost, and those that were received more than once."""
    counts = Counter(received)
    return [number for number in expected if not counts[number]], sorted(
        number for number, times in counts.items() if times > 1
    )
