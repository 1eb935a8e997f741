"""Which requests the local models can read.

To a model, all texts in a language that it has not learned look alike. Such a request would be
near to every card in its language, and reach an arbitrary agent. So only its words are compared.
"""

import re
import unicodedata
from typing import Final

from broker_node.registry.fit.words import is_known
from broker_node.registry.language import ENGLISH_FUNCTION_WORDS, FOREIGN_FUNCTION_WORDS

# The English vocabulary has most short strings, so these say nothing about a language.
WORD_CHARS_MIN: Final = 4
# So many English words begin an instruction about a foreign text: "translate into English: ...".
OPENING_WORDS: Final = 3
# The scripts of the 50 languages on the model card of paraphrase-multilingual-MiniLM-L12-v2, as
# Unicode names their letters. The vocabulary of this model has more, but it was not taught them.
_MULTILINGUAL_SCRIPTS: Final = (
    "ARABIC", "ARMENIAN", "CJK", "CYRILLIC", "DEVANAGARI", "GEORGIAN", "GREEK", "GUJARATI",
    "HANGUL", "HEBREW", "HIRAGANA", "KATAKANA", "LATIN", "MYANMAR", "THAI",
)  # fmt: skip
_LETTERS: Final = re.compile(r"[^\W\d_]+")


def has_english_words(text: str) -> bool:
    """Return whether an English model can read a text: its English words outweigh the others.

    `is_english` counts word pieces, and so takes short requests with technical terms, such as
    "publish a tweet", for another language. Here that would cost them the model.
    """
    words = _LETTERS.findall(unicodedata.normalize("NFC", text))
    votes = [vote for vote in map(_vote, words) if vote]
    against = -sum(vote for vote in votes if vote < 0)
    if against <= 1:
        return True  # One unknown word, as in "proofread", is more often a term than a language.
    opening = votes[:OPENING_WORDS]
    return sum(votes) > 0 or min(opening) > 0


def _vote(word: str) -> int:
    """Return a positive vote for an English word, a negative one for a foreign word, or 0.

    Function words and foreign letters tell the most, and count double.
    """
    if not word.isascii() or word.lower() in FOREIGN_FUNCTION_WORDS:
        return -2
    if word.lower() in ENGLISH_FUNCTION_WORDS:
        return 2
    if len(word) < WORD_CHARS_MIN:
        return 0
    return 1 if is_known(word) else -1


def has_multilingual_script(text: str) -> bool:
    """Return whether the multilingual model has learned the script of half of the letters in a
    text.
    """
    letters = [char for char in unicodedata.normalize("NFKC", text) if char.isalpha()]
    learned = sum(unicodedata.name(char, "").startswith(_MULTILINGUAL_SCRIPTS) for char in letters)
    return 2 * learned >= len(letters)
