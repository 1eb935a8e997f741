"""Valid subjects, and the matching of wildcards."""

import pytest

from mq9.common.config.limits import CONTROL_LINE_BYTES_MAX
from mq9.nats import subjects
from tests.nats.matching import matches

DEEPEST = b".".join([b"a"] * (CONTROL_LINE_BYTES_MAX // 2))
LONGEST = b"a" * CONTROL_LINE_BYTES_MAX


@pytest.mark.parametrize(
    "subject",
    [
        b"a",
        b"a.b",
        b"$mq9.AI.x",
        "é.b".encode(),
        b"foo*",
        b"*foo.b",
        b"a.>b",
        b"a>.b",
        DEEPEST,
        LONGEST,
    ],
)
def test_valid_subject_for_publish_and_subscribe(subject: bytes) -> None:
    assert subjects.is_valid_publication(subject)
    assert subjects.is_valid_subscription(subject)
    assert not subjects.has_wildcard(subject)


@pytest.mark.parametrize("subject", [b"*", b">", b"a.*", b"a.*.c", b"*.*", b"a.>"])
def test_wildcard_subject_is_valid_for_subscribe_only(subject: bytes) -> None:
    assert subjects.is_valid_subscription(subject)
    assert not subjects.is_valid_publication(subject)
    assert subjects.has_wildcard(subject)


@pytest.mark.parametrize(
    "subject",
    [b"", b".", b".a", b"a.", b"a..b", b"a b", b"a\tb", b"a\r\nb", b"a\x00", b"a\x7f"],
)
def test_invalid_subject_is_rejected(subject: bytes) -> None:
    assert not subjects.is_valid_publication(subject)
    assert not subjects.is_valid_subscription(subject)


@pytest.mark.parametrize("subject", [b">.a", b"a.>.b", b">.>"])
def test_full_wildcard_must_be_last_token(subject: bytes) -> None:
    assert not subjects.is_valid_subscription(subject)
    assert not subjects.is_valid_publication(subject)


@pytest.mark.parametrize(
    ("pattern", "subject", "fits"),
    [
        (b"a.b", b"a.b", True),
        (b"a.b", b"a.c", False),
        (b"a.b", b"a", False),
        (b"a", b"a.b", False),
        (b"*", b"a", True),
        (b"*", b"a.b", False),
        (b"a.*", b"a.b", True),
        (b"a.*", b"a", False),
        (b"a.*", b"a.b.c", False),
        (b"a.*.c", b"a.b.c", True),
        (b"a.*.c", b"a.b.d", False),
        (b">", b"a", True),
        (b">", b"a.b.c", True),
        (b"a.>", b"a", False),
        (b"a.>", b"a.b", True),
        (b"a.>", b"a.b.c", True),
        (b"a.>", b"b.b", False),
        (b"*.>", b"a.b", True),
        (b"foo*", b"foobar", False),
        (b"foo*", b"foo*", True),
    ],
)
def test_wildcards_match_tokens(pattern: bytes, subject: bytes, fits: bool) -> None:
    assert matches(pattern, subject) is fits
