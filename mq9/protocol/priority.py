"""Priorities and their tiers. Readers receive the messages of a lower tier first."""

from typing import Final

CRITICAL: Final = 0
URGENT: Final = 1
NORMAL: Final = 2
LOW: Final = 3

# The names of the tiers in FETCH and QUERY replies.
NAMES: Final = ("critical", "urgent", "normal", "low")

# The v1 dialect has three priorities: `high`, `normal` and `low`.
_TIERS: Final = {
    b"critical": CRITICAL,
    b"high": CRITICAL,
    b"urgent": URGENT,
    b"normal": NORMAL,
    b"low": LOW,
}

WORDS: Final = frozenset(_TIERS)


def tier_of(word: bytes) -> int:
    """The tier of a priority name in any case. An unknown name in a stored message means normal."""
    return _TIERS.get(word.lower(), NORMAL)
