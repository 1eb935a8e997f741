"""A source, a destination and a subject: the transform is refused, or its `pattern`, which grants must allow, has the result."""

from broker_node.protocols.jetstream.streams.subjects import is_literal, is_valid
from broker_node.protocols.jetstream.streams.transform import Transform
from mq9.nats.subjects import matches

SEEDS = [
    b"a.*.>|b.{{wildcard(1)}}.>|a.x.y.z",
    b"*.*|$2.$1.{{ partition(10,1,2) }}.{{random(3)}}|API.$JS",
    b"*|{{split(1,-)}}.end|a-b--*",
    b"*.*|{{left(1,4)}}.{{Right(2,1)}}|$mq9x.b>",
    b"*|{{splitFromLeft(1,2)}}.{{splitFromRight(1,2)}}|abcde",
    "*|{{sliceFromLeft(1,2)}}.{{sliceFromRight(1,2)}}|abéde".encode(),
    b">|{{partition(0)}}.>|a.b",
]


def check(data: bytes) -> None:
    source, destination, subject = (*data.split(b"|", 2), b"", b"")[:3]
    try:
        transform = Transform(source, destination)
    except ValueError:
        return
    if is_valid(subject) and is_literal(subject) and (result := transform.apply(subject)):
        assert matches(transform.pattern, result)
        assert result.split() == [result]
        assert not {b"", b"*", b">"} & set(result.split(b"."))
        assert not result.startswith((b"$mq9.", b"$JS."))
