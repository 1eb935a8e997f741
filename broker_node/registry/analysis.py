"""Text analysis for the keyword index. Documents and queries pass the same steps.

1. **Widen** the text: `airQualityForecast` also gives its parts, and a name without separators
   (`airqualityforecast`) also gives the dictionary words in it. Scripts without spaces between
   words give single characters and pairs of characters.
2. **Split** it at every character that is neither a letter nor a digit.
3. **Fold** the words to lower-case ASCII where possible, remove stop words, and reduce words to
   their stem.
"""

import re
import unicodedata
from functools import lru_cache
from typing import Final

import tantivy

from broker_node.registry.tokenizer import VOCABULARY_PATH

TERM_CHARS_MAX: Final = 64  # longer words are data, not text
TERMS_MAX: Final = 64  # different terms of one query; each one costs a lookup in the index
COMPOUND_CHARS_MIN: Final = 6
COMPOUND_CHARS_MAX: Final = 40
PART_CHARS_MIN: Final = 3  # almost every word contains shorter dictionary words

# English function words: the usual list of search engines, plus the pronouns and auxiliary verbs of
# requests.
_STOP_TEXT: Final = """
    a about above after again all also am an and any are as at be because been before being below
    between both but by can could did do does doing down during each few for from further had has
    have having he her here hers him his how i if in into is it its just me more most my no nor not
    now of off on once only or other our out over own same she should so some such than that the
    their them then there these they this those through to too under until up very was we were what
    when where which while who whom why will with would you your
"""

# For prefixes of names: a stemmer would change the end of the prefix.
PLAIN_FILTERS: Final = (
    tantivy.Filter.remove_long(TERM_CHARS_MAX),
    tantivy.Filter.lowercase(),
    tantivy.Filter.ascii_fold(),
)
WORD_FILTERS: Final = (
    *PLAIN_FILTERS,
    tantivy.Filter.custom_stopword(_STOP_TEXT.split()),
    tantivy.Filter.stemmer("english"),
)

_WORD_BOUNDARY: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])|[_\-]+")
# a fast test; the next pattern is slow
_HAS_CAMEL_CASE: Final = re.compile(r"[a-z0-9][A-Z]|[A-Z]{2}[a-z]")
_CAMEL_CASE_WORD: Final = re.compile(r"\b\w*(?:[a-z0-9][A-Z]|[A-Z]{2}[a-z])\w*")
_WORD: Final = re.compile(r"[^\W_]+")
# Scripts without spaces between words: CJK, kana, Thai, Lao, Khmer, Burmese; and Hangul, because
# its endings join the words.
_UNSPACED: Final = re.compile(
    "[\u0e00-\u0eff\u1000-\u109f\u1100-\u11ff\u1780-\u17ff\u3040-\u30ff"
    "\u3400-\u4dbf\u4e00-\u9fff\uac00-\ud7af\uf900-\ufaff"
    "\U00020000-\U0002fa1f]+"
)


def split_camel_case(text: str) -> str:
    """`getAirQuality_v2` -> `get Air Quality v2`."""
    return _WORD_BOUNDARY.sub(" ", text)


def widen(text: str) -> str:
    """Add the parts of camel-case words, and remove marks that can be omitted in writing.

    Scripts without spaces are split into characters and pairs.
    """
    if _HAS_CAMEL_CASE.search(text):
        text = _CAMEL_CASE_WORD.sub(lambda word: f"{word[0]} {split_camel_case(word[0])}", text)
    if text.isascii():
        return text
    # The tokenizer would split words at marks such as the virama of Hindi and the vowel signs of
    # Arabic.
    text = "".join(
        char for char in unicodedata.normalize("NFKC", text) if not unicodedata.combining(char)
    )
    return _UNSPACED.sub(lambda run: f" {_pairs(run[0])} ", text)


def word_count(text: str) -> int:
    """Return the number of words. In scripts without spaces, a word has about two characters."""
    return max(len(text.split()), sum(map(len, _UNSPACED.findall(text))) // 2)


def widen_name(name: str) -> str:
    """Apply `widen` to a name, and add the dictionary words of its parts."""
    words = (
        word
        for match in _WORD.findall(split_camel_case(name))
        for word in compound_words(match.lower())
    )
    return f"{widen(name)} {' '.join(words)}"


@lru_cache(maxsize=4096)
def compound_words(word: str) -> tuple[str, ...]:
    """Split `word` into as few dictionary words as possible.

    The result is empty if `word` is itself in the dictionary or cannot be split.
    """
    if (
        not COMPOUND_CHARS_MIN <= len(word) <= COMPOUND_CHARS_MAX
        or not word.isascii()
        or not word.isalpha()
    ):
        return ()
    known = _dictionary()
    if word in known:
        return ()
    best: list[tuple[str, ...] | None] = [(), *([None] * len(word))]
    for end in range(PART_CHARS_MIN, len(word) + 1):
        for start in range(end - PART_CHARS_MIN + 1):
            head = best[start]
            if head is None or word[start:end] not in known:
                continue
            shortest = best[end]
            if shortest is None or len(head) + 1 < len(shortest):
                best[end] = (*head, word[start:end])
    return best[-1] or ()


def make_analyzer(filters: tuple[tantivy.Filter, ...]) -> tantivy.TextAnalyzer:
    """Return an analyser that splits a text into words and applies `filters` to them."""
    builder = tantivy.TextAnalyzerBuilder(tantivy.Tokenizer.simple())
    for each in filters:
        builder = builder.filter(each)
    return builder.build()


def _pairs(run: str) -> str:
    """Return the characters of a run and its overlapping pairs.

    Pairs distinguish words; users also search for single characters.
    """
    return " ".join((*run, *(run[at : at + 2] for at in range(len(run) - 1))))


@lru_cache(maxsize=1)
def _dictionary() -> frozenset[str]:
    """Return the complete English words in the vocabulary of the embedding model."""
    pieces = VOCABULARY_PATH.read_text(encoding="utf-8").splitlines()
    return frozenset(
        piece
        for piece in pieces
        if len(piece) >= PART_CHARS_MIN and piece.isascii() and piece.isalpha()
    )
