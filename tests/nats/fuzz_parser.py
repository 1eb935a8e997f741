"""Coverage-guided fuzzing of the parser with atheris. `test_fuzz_long.py` runs it; it can also run alone:

    python -m tests.nats.fuzz_parser -max_total_time=3600 [CORPUS_DIRECTORY]

The parser may raise only ProtocolError. It must return the same frames for a stream in one piece, byte by
byte, and in three pieces.
"""

import sys
from contextlib import suppress

import atheris

with atheris.instrument_imports(include=["mq9.nats"]):
    from broker_node.clients import connect
    from mq9.nats.frames import Connect, ProtocolError
    from tests.nats.reading import read


def one_input(data: bytes) -> None:
    """The fuzz target. The first two bytes are the cut positions. Half of the inputs begin with a CONNECT."""
    positions, stream = data[:2], data[2:]
    if positions and positions[0] & 1:
        stream = b"CONNECT {}\r\n" + stream
    whole = read([stream])
    assert read(stream[i : i + 1] for i in range(len(stream))) == whole
    first, second = sorted(position % (len(stream) + 1) for position in (*positions, 0, 0)[:2])
    assert read([stream[:first], stream[first:second], stream[second:]]) == whole
    for frame in whole[0]:
        if isinstance(frame, Connect):
            with suppress(ProtocolError):
                connect.decode(frame.body)


if __name__ == "__main__":
    atheris.Setup(sys.argv, one_input)
    atheris.Fuzz()
