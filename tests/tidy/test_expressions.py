"""Regular expressions of the product mean the same on each supported Python.

Before 3.11.5, a possessive repetition keeps what its last, failed round has consumed (CPython
gh-106052): `(?:ab?c)*+` matches "aca". Debian 12 has 3.11.2. An atomic group, `(?>ab?c)*+`, is right.
"""

from __future__ import annotations

import re

import pytest

from tests.tidy.sources import texts

PRODUCT = ("mq9/", "broker_node/", "meta_service/")
LITERAL_PARTS = re.compile(r"\\.|\[[^\]]*\]")
POSSESSIVE = re.compile(r"(?:[*+?]|\{[\d,]+\})\+")


def has_unsafe_repetition(line):
    pattern, starts = LITERAL_PARTS.sub("x", line), []
    for position, character in enumerate(pattern):
        if character == "(":
            starts.append(position)
        elif character == ")" and starts:
            is_atomic = pattern.startswith("(?>", starts.pop())
            if POSSESSIVE.match(pattern, position + 1) and not is_atomic:
                return True
    return False


def test_possessive_groups_are_atomic():
    assert not [
        f"{path}: {line.strip()}"
        for path, text in texts()
        if path.startswith(PRODUCT) and path.endswith(".py")
        for line in text.splitlines()
        if "+" in line and has_unsafe_repetition(line)
    ]


@pytest.mark.parametrize("line", [r"(?:a\.)*+", "(a|[)]b)++", "(?>(?:ab){1,2}+)"])
def test_unsafe_repetitions_are_found(line):
    assert has_unsafe_repetition(line)
