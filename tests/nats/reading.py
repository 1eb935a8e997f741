"""Functions that parse a stream in different chunks."""

from collections.abc import Iterable, Iterator
from itertools import pairwise

from broker_node.clients.parser import Parser
from mq9.nats.frames import Frame, ProtocolError, Publish

MAX_PAYLOAD = 8192


def flat(items: Iterable[Frame | list[Publish]]) -> Iterator[Frame]:
    """The frames that a parser returns, also those in lists."""
    for item in items:
        yield from item if isinstance(item, list) else (item,)


def read(chunks: Iterable[bytes], max_payload: int = MAX_PAYLOAD) -> tuple[list[Frame], str]:
    """Returns the frames, and the text of the ProtocolError or an empty string."""
    parser = Parser(max_payload)
    frames: list[Frame] = []
    try:
        for chunk in chunks:
            frames.extend(flat(parser.feed(chunk)))
    except ProtocolError as error:
        return frames, error.text
    return frames, ""


def connected(*chunks: bytes, max_payload: int = MAX_PAYLOAD) -> tuple[list[Frame], str]:
    """The same for a stream after a CONNECT."""
    frames, error = read((b"CONNECT {}\r\n", *chunks), max_payload)
    return frames[1:], error


def cut(data: bytes, positions: Iterable[int]) -> list[bytes]:
    """`data` in pieces, cut at these positions."""
    edges = [0, *sorted({position % (len(data) + 1) for position in positions}), len(data)]
    return [data[start:stop] for start, stop in pairwise(edges)]
