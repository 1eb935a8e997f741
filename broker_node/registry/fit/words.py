"""The words that a request and a card have in common, and how much they tell.

The weight of a word depends on how rare it is in English, and not in the registry: so it is the
same for two agents and for thousands, on every broker, and whatever agents are hidden.

Frequencies among three agents would mean nothing, and brokers would have to exchange them.
"""

import math
import re
import threading
from collections.abc import Iterable
from functools import lru_cache
from typing import Final
from zlib import crc32

from broker_node.registry.analysis import WORD_FILTERS, make_analyzer, split_camel_case, widen
from broker_node.registry.tokenizer import VOCABULARY_PATH

COMMON_RANK: Final = 30  # more frequent words have no weight
RARE_RANK: Final = 30_000  # of a word that the vocabulary lacks; it has the weight 1
OPENING_STEMS_MAX: Final = 24  # about two sentences; each routed task stores their hashes
_FIRST_WORD: Final = 1996  # from this line on, the vocabulary is sorted by frequency
_WORD: Final = re.compile(r"[^\W_]+")
# Frequent in requests and cards, but not in the books from which the vocabulary is.
_REQUEST_WORDS: Final = """
    agent assistant check detail find get give handle help information know let like look make need
    please plugin provide recommend request show specific suggest tell tool use user want
"""

_analyzer: Final = make_analyzer(WORD_FILTERS)
_lock: Final = threading.Lock()


def stems(text: str) -> set[str]:
    """Return the stems of a text, without stop words."""
    return set(_stems_in_order(text))


def opening(text: str) -> tuple[int, ...]:
    """Return the hashes of the first different stems of a text, in their order."""
    first = list(dict.fromkeys(_stems_in_order(text)))[:OPENING_STEMS_MAX]
    return tuple(crc32(each.encode()) for each in first)


def _stems_in_order(text: str) -> list[str]:
    widened = widen(text)
    with _lock:
        return _analyzer.analyze(widened)


def weight(words: Iterable[str]) -> float:
    """Return the sum of the weights of some stems. Each has one from 0 to 1."""
    return math.fsum(_weights().get(word, 1.0) for word in words)


def is_known(word: str) -> bool:
    """Return whether the English vocabulary has this word in some form."""
    return stems(word) <= _weights().keys()


def phrase(text: str) -> int:
    """Return a hash of a text that ignores case and punctuation; 0 if it has no words."""
    return crc32(" ".join(_WORD.findall(split_camel_case(text).casefold())).encode())


@lru_cache(maxsize=1)
def _weights() -> dict[str, float]:
    """Return the weight of each stem, which grows with the logarithm of its frequency rank."""
    weights = dict.fromkeys(stems(_REQUEST_WORDS), 0.0)
    pieces = VOCABULARY_PATH.read_text(encoding="utf-8").splitlines()[_FIRST_WORD:]
    for rank, piece in enumerate(pieces, 1):
        if not piece.isalpha():
            continue
        rarity = max(0.0, math.log(rank / COMMON_RANK, RARE_RANK / COMMON_RANK))
        for stem in stems(piece):
            weights.setdefault(stem, rarity)
    return weights
