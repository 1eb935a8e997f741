"""The functions of subject transforms."""

import pytest

from broker_node.protocols.jetstream.streams.transform import Transform
from mq9.nats.subjects import matches

# nats-server 2.15.1 has these results for the subject `s.-ab--cde.key`.
RESULTS = {
    "{{partition(1000,1,2)}}": "228",
    "{{Partition(1000)}}": "89",
    "{{partition(0,1)}}": "0",
    "{{random(1)}}": "0",
    "{{split(1,-)}}": "ab.cde",
    "{{SplitFromLeft(1,3)}}": "-ab.--cde",
    "{{splitFromRight(1,3)}}": "-ab--.cde",
    "{{sliceFromLeft(1,3)}}": "-ab.--c.de",
    "{{sliceFromRight(1,3)}}": "-a.b--.cde",
    "{{sliceFromRight(1,4)}}": "-ab-.-cde",
    "{{left(2,2)}}": "ke",
    "{{right(2,2)}}": "ey",
    "{{right(2,9)}}": "key",
}


def test_functions_give_the_subjects_of_nats_server() -> None:
    for function, expected in RESULTS.items():
        transform = Transform(b"s.*.*", f"t.{function}.end".encode())
        result = transform.apply(b"s.-ab--cde.key")
        assert result.decode() == f"t.{expected}.end"
        assert matches(transform.pattern, result)


def test_a_result_is_never_a_pattern_or_invalid() -> None:
    transform = Transform(b"*", b"{{split(1,-)}}.x")
    assert [transform.apply(subject) for subject in (b"a-*", b"--", b"$JS-API", b"a-b")] == [
        b"",
        b"",
        b"",
        b"a.b.x",
    ]


@pytest.mark.parametrize(
    "function",
    ["upper(1)", "left(1)", "left(2,1)", "left(1,x)", "partition()", "split(1,)", "random(-1)"],
)
def test_a_wrong_function_is_refused(function: str) -> None:
    with pytest.raises(ValueError, match=r"function|number|wildcard"):
        Transform(b"*", b"{{%b}}" % function.encode())


def test_result_has_no_vertical_tab() -> None:
    assert Transform(b"a", b"x\v7").apply(b"a") == b""
