"""Changes whole words of an input. Changes of single bytes seldom leave JSON valid."""

import re
from collections.abc import Sequence
from random import Random

_NUMBERS = [
    b"%d" % each
    for each in (
        -1,
        0,
        1,
        2,
        60,
        10**9,
        2**31,
        2**32,
        2**63 - 1,
        2**63,
        -(2**63),
        2**64 - 1,
        2**64,
        10**30,
    )
]
_VALUES = [
    b"null",
    b"true",
    b"[]",
    b"{}",
    b"[null]",
    b"[{}]",
    b'[""]',
    b'""',
    b"1e308",
    b'"\\u0000"',
    b'"\\ud800"',
    b'"a\\r\\nb"',
    b'">"',
    b'"%b"' % (b"x" * 600),
    b'"0001-01-01T00:00:00+23:00"',
    b'"9999-12-31T23:59:59-23:00"',
    b"0.5",
    *_NUMBERS,
]
_VALUE = rb'(?:"[^"]*"|[-\w.]+|\[[^][]*\]|\{[^{}]*\})'
# What is replaced, and by what besides the matches in the seeds. A lookahead also finds values inside others.
_KINDS = {
    re.compile(rb"([0-9]+)"): _NUMBERS,
    re.compile(rb"(\w+)"): [b"", b"*", b">", b"\xff", "é²".encode(), b"x" * 300],
    re.compile(rb": ?(?=(%b))" % _VALUE): _VALUES,
    re.compile(rb'(?=("\w+":%b,))' % _VALUE): [b""],
    re.compile(rb"(.+\n?)"): [b""],
    re.compile(rb"(?s)(.)"): [b"", b"\0", b"\x80", b"\xff"],
}


def mutated(data: bytes, seeds: Sequence[bytes], random: Random) -> bytes:
    """`data` with one number, word, value, field, line or byte replaced or added."""
    kind = random.choice([kind for kind in _KINDS if kind.search(data)] or list(_KINDS))
    start, end = random.choice([found.span(1) for found in kind.finditer(data)] or [(0, 0)])
    new = random.choice(random.choice([kind.findall(random.choice(seeds)), []]) or _KINDS[kind])
    return data[:start] + new + data[random.choice((start, end, end)) :]
