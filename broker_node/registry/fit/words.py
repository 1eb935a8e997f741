"""The words that a request and a card have in common, and how much they tell.

The weight of a word depends on how rare it is in English, and not in the registry: so it is the same for two agents and for
thousands, on every broker, and whatever agents are hidden.
"""

from __future__ import annotations

import math
import re
import threading
from collections.abc import Iterable
from functools import lru_cache
from itertools import pairwise
from typing import Final
from zlib import crc32

from broker_node.registry.analysis import WORD_FILTERS, make_analyzer, split_camel_case, widen
from broker_node.registry.tokenizer import VOCABULARY_PATH

COMMON_RANK: Final = 30  # more frequent words have no weight
RARE_RANK: Final = 30_000  # of a word that the vocabulary lacks; it has the weight 1
ITEM_WORDS_MAX: Final = 3
PAIR_WEIGHT: Final = 0.25  # of two words in the same order, and of a direction
_SHORT_ORDER: Final = re.compile(
    r"^(?:please )?(\w+) (?:an?|the|this|these|my|our)(?: \S+){1,3}", re.IGNORECASE
)
_FIRST_WORD: Final = 1996  # from this line on, the vocabulary is sorted by frequency
_DIRECTION: Final = re.compile(
    r"\b(?:in)?(to|from|over|under|above|below|before|after|without) \W?(\w+)", re.IGNORECASE
)
_CONDITION: Final = re.compile(r"\d+|[<>]|\b(?:more|less|most|least|off|up|down|only|no|not)\b")
_ITEM_END: Final = re.compile(r"[,;:.\n]| and | or ")
_WORD: Final = re.compile(r"[^\W_]+")
# Frequent in requests and cards, but not in the books from which the vocabulary is.
_REQUEST_WORDS: Final = """
    agent assistant check detail find get give handle help information know let like look make need please plugin provide
    recommend request show specific suggest tell tool use user want
"""
_POLITE_WORDS: Final = "please need want like help"

_analyzer: Final = make_analyzer(WORD_FILTERS)
_lock: Final = threading.Lock()


def stems(text: str) -> set[str]:
    """The stems of a text, without stop words."""
    widened = widen(text)
    with _lock:
        return set(_analyzer.analyze(widened))


def terms(text: str) -> set[str]:
    """The stems, and directions such as `to>english`, because models confuse "A into B" with "B into A"."""
    directions = {
        f"{side.lower()}>{stem}" for side, word in _DIRECTION.findall(text) for stem in stems(word)
    }
    return stems(text) | directions


def pairs(text: str) -> set[int]:
    """Hashes of the neighbouring words in each line. Stop words count, as in "how much"."""
    lines = map(_WORD.findall, text.casefold().splitlines())
    return {crc32(" ".join(pair).encode()) for words in lines for pair in pairwise(words)}


def verb_of(text: str) -> str:
    """The first word of a short order such as "sign a contract"; empty for other texts, and for a verb such as "get"."""
    order = _SHORT_ORDER.fullmatch(text)
    return order[1] if order and weight(stems(order[1])) else ""


def conditions(text: str) -> int:
    """A hash of the numbers, comparisons and directions in a text. Models hardly notice them."""
    found = {*_CONDITION.findall(text.lower()), *(each for each in terms(text) if ">" in each)}
    return crc32(" ".join(sorted(found)).encode())


def listed(text: str) -> list[set[str]]:
    """The stems of each short item, if a text is a list."""
    items = map(stems, _ITEM_END.split(text)) if text.count(",") + text.count("\n") > 1 else ()
    return [each for each in items if len(each) <= ITEM_WORDS_MAX and weight(each)]


def weight(words: Iterable[str]) -> float:
    """The sum of the weights of some terms."""
    return math.fsum(PAIR_WEIGHT if ">" in word else _weights().get(word, 1.0) for word in words)


def coverage(wanted: Iterable[str], common: Iterable[str]) -> float:
    """The share of the words of a request that a card has. Frequent words count too: they can be the verb."""
    polite = stems(_POLITE_WORDS).difference(common)

    def total(words: Iterable[str]) -> float:
        return math.fsum(
            1 + weight([word]) for word in words if ">" not in word and word not in polite
        )

    return total(common) / (total(wanted) or 1)


def phrase(text: str) -> int:
    """A hash of a text that ignores case and punctuation; 0 if it has no words."""
    return crc32(" ".join(_WORD.findall(split_camel_case(text).casefold())).encode())


@lru_cache(maxsize=1)
def _weights() -> dict[str, float]:
    weights = dict.fromkeys(stems(_REQUEST_WORDS), 0.0)
    for rank, piece in enumerate(
        VOCABULARY_PATH.read_text(encoding="utf-8").splitlines()[_FIRST_WORD:], 1
    ):
        for stem in stems(piece) if piece.isalpha() else ():
            weights.setdefault(
                stem, max(0.0, math.log(rank / COMMON_RANK, RARE_RANK / COMMON_RANK))
            )
    return weights
