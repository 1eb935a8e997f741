"""The details in which two otherwise equal cards differ. They change no score.

Embedding models hardly notice a direction, a number or a name: "French into English" and "English
into French" get nearly the same vector. Without these details, such agents would count as equally
fit, and share each other's work. See `is_equal` and `ranked` in verdicts.py.
"""

import re
from typing import Final
from zlib import crc32

from broker_node.registry.fit.words import stems

ABBREVIATION_CHARS_MIN: Final = 4
_DIRECTION: Final = re.compile(
    r"\b(?:in)?(to|from|over|under|above|below|before|after|without) \W?(\w+)", re.IGNORECASE
)
_CONDITION: Final = re.compile(r"\d+|[<>]|\b(?:more|less|most|least|off|up|down|only|no|not)\b")


def directions(text: str) -> set[str]:
    """Return a term such as `to>english` for each direction in a text."""
    return {
        f"{side.lower()}>{stem}" for side, word in _DIRECTION.findall(text) for stem in stems(word)
    }


def conditions(text: str) -> int:
    """Return a hash of the numbers, comparisons and directions in a text."""
    found = {*_CONDITION.findall(text.lower()), *directions(text)}
    return crc32(" ".join(sorted(found)).encode())


def abbreviated(words: set[str], name: set[str]) -> set[str]:
    """Return the words that the name of an agent abbreviates, as `deploy-prod` does with
    "production".
    """
    beginnings = tuple(each for each in name if len(each) >= ABBREVIATION_CHARS_MIN)
    return {each for each in words if each.startswith(beginnings)}
