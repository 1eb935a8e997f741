"""Subjects: which are valid, and which a pattern includes.

A subject consists of tokens joined by dots. In a subscription, the token `*` matches one token, and
the token `>` at the end matches one or more. A token may contain bytes of any encoding except
spaces and control characters. Only the limit of the control line limits the length of a subject, as
in nats-server.
"""

import re
from collections.abc import Sequence
from typing import Final

_LITERAL: Final = re.compile(rb"[^\x00-\x20\x7f.]+(?:\.[^\x00-\x20\x7f.]+)*").fullmatch
_WILDCARD_TOKEN: Final = re.compile(rb"(?:^|\.)[*>](?:\.|$)").search
_OPEN_END: Final = re.compile(rb"(?:^|\.)>\.").search


def is_valid_subscription(subject: bytes) -> bool:
    """Whether a client may subscribe to `subject`: no empty token, and `>` only at the end."""
    return _LITERAL(subject) is not None and _OPEN_END(subject) is None


def is_valid_publication(subject: bytes) -> bool:
    """Whether a client may publish to `subject`: no empty token, and no wildcard."""
    return _LITERAL(subject) is not None and _WILDCARD_TOKEN(subject) is None


def has_wildcard(subject: bytes) -> bool:
    """Whether a subscription can match several subjects. `foo*` and `a>b` are ordinary tokens."""
    return _WILDCARD_TOKEN(subject) is not None


def matches_tokens(pattern: Sequence[bytes], subject: Sequence[bytes]) -> bool:
    """Whether the pattern includes the subject, for a caller that has split both.

    The subject has no wildcards.
    """
    for wanted, token in zip(pattern, subject, strict=False):
        if wanted == b">":
            return True
        if wanted not in (token, b"*"):
            return False
    return len(pattern) == len(subject)


def matches(pattern: bytes, subject: bytes) -> bool:
    """Whether the pattern includes the subject.

    If `subject` is a pattern too: whether it includes all its subjects.
    """
    wanted, tokens = pattern.split(b"."), subject.split(b".")
    if b">" in tokens and (b"*", b">") in zip(wanted, tokens, strict=False):
        return False  # one token does not include all further tokens
    return matches_tokens(wanted, tokens)


def overlap(a: bytes, b: bytes) -> bool:
    """Whether a subject exists that both patterns include."""
    first, second = a.split(b"."), b.split(b".")
    for one, other in zip(first, second, strict=False):
        if b">" in (one, other):
            return True
        if one != other and b"*" not in (one, other):
            return False
    return len(first) == len(second)
