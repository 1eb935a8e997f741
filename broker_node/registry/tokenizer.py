"""The WordPiece tokenizer of the MiniLM models: text -> list of token ids.

The three steps are the same as in the BERT reference: (1) clean the text, convert it to lower case
and remove accents; (2) split it at white space, punctuation and CJK characters; (3) split each word
into the longest matching pieces of the vocabulary. `data/minilm_vocab.txt` is the published
bert-base-uncased vocabulary (Apache-2.0, see the notice beside it). The id of a piece is its line
number.

The tokenizer first cuts the text to a maximum number of characters, so the time does not depend on
the size of the text.
"""

import unicodedata
from collections.abc import Iterator
from functools import lru_cache
from pathlib import Path
from typing import Final

VOCABULARY_PATH: Final = Path(__file__).parent / "data" / "minilm_vocab.txt"
WORD_CHARS_MAX: Final = 100  # same as the reference: a longer word is one unknown token
CHARS_PER_TOKEN_MAX: Final = 24  # ordinary words have fewer; limits the time for hostile texts

_ACCENT = "Mn"
_WORDS_CACHED: Final = 20_000  # splitting a word costs about 10 us; texts repeat their words


class WordPiece:
    """A tokenizer for one vocabulary. Its only state is a cache of words."""

    def __init__(self, pieces: list[str]) -> None:
        self._ids = {piece: index for index, piece in enumerate(pieces)}
        self._unknown = self._ids["[UNK]"]
        self._start = self._ids["[CLS]"]
        self._end = self._ids["[SEP]"]
        self._word_ids = lru_cache(maxsize=_WORDS_CACHED)(self._split_word)

    @classmethod
    def load(cls, path: Path = VOCABULARY_PATH) -> WordPiece:
        """Read a vocabulary file with one piece per line."""
        return cls(path.read_text(encoding="utf-8").splitlines())

    def encode(self, text: str, tokens_max: int) -> list[int]:
        """Return the start token, the ids of `text`, and the end token.

        The result has at most `tokens_max` ids, which must be at least 2.
        """
        words_max = tokens_max - 2
        ids: list[int] = [self._start]
        for word in split_words(text[: tokens_max * CHARS_PER_TOKEN_MAX]):
            ids.extend(self._word_ids(word))
            if len(ids) > words_max:
                break
        del ids[words_max + 1 :]
        ids.append(self._end)
        return ids

    def piece_count(self, word: str) -> int:
        """Return the number of pieces of a word in lower case."""
        return len(self._word_ids(word))

    def _split_word(self, word: str) -> tuple[int, ...]:
        """Take the longest matching piece each time.

        If no piece matches, the whole word is one unknown token.
        """
        if len(word) > WORD_CHARS_MAX:
            return (self._unknown,)
        ids = []
        start = 0
        while start < len(word):
            prefix = "##" if start else ""
            for end in range(len(word), start, -1):
                piece = self._ids.get(prefix + word[start:end])
                if piece is not None:
                    break
            else:
                return (self._unknown,)
            ids.append(piece)
            start = end
        return tuple(ids)


def split_words(text: str) -> Iterator[str]:
    """Lower-case words without accents.

    Every punctuation mark and every CJK character is a separate word.
    """
    if text.isascii():
        yield from _split_ascii(text.lower())
        return
    spaced = "".join(_clean(char) for char in text)
    # Remove accents before the conversion to lower case, like the reference. For a few capitals the
    # order matters.
    stripped = "".join(
        char
        for char in unicodedata.normalize("NFD", spaced)
        if unicodedata.category(char) != _ACCENT
    )
    for word in stripped.lower().split():
        yield from _split_punctuation(word)


def _split_ascii(text: str) -> Iterator[str]:
    for word in text.translate(_ASCII_CLEAN).split():
        if word.isalnum():
            yield word
        else:
            yield from _split_punctuation(word)


def _split_punctuation(word: str) -> Iterator[str]:
    start = 0
    for index, char in enumerate(word):
        if _is_punctuation(char):
            if start < index:
                yield word[start:index]
            yield char
            start = index + 1
    if start < len(word):
        yield word[start:]


def _clean(char: str) -> str:
    """Replace a character before splitting: by itself, by a space, by itself between spaces, or by
    nothing.
    """
    if char in "\t\n\r" or unicodedata.category(char) == "Zs":
        return " "
    # Keep unassigned code points, because the Unicode version of the interpreter decides which ones
    # are assigned.
    if char in "\0\ufffd" or unicodedata.category(char) in {"Cc", "Cf", "Co"}:
        return ""
    if _is_cjk(ord(char)):
        return f" {char} "
    return char


@lru_cache(maxsize=4096)
def _is_punctuation(char: str) -> bool:
    """Return whether a character is punctuation. Unlike in Unicode, all ASCII symbols are."""
    code = ord(char)
    if 33 <= code <= 47 or 58 <= code <= 64 or 91 <= code <= 96 or 123 <= code <= 126:
        return True
    return unicodedata.category(char).startswith("P")


def _is_cjk(code: int) -> bool:
    """Return whether a character is an ideograph.

    Hangul, Hiragana and Katakana are not: the vocabulary contains their words.
    """
    return any(low <= code <= high for low, high in _CJK_RANGES)


_CJK_RANGES: Final = (
    (0x4E00, 0x9FFF),
    (0x3400, 0x4DBF),
    (0x20000, 0x2A6DF),
    (0x2A700, 0x2B73F),
    (0x2B740, 0x2B81F),
    (0x2B820, 0x2CEAF),
    (0xF900, 0xFAFF),
    (0x2F800, 0x2FA1F),
)

# Remove ASCII control characters, but replace white space by a space.
_ASCII_CLEAN: Final = {code: (" " if chr(code) in "\t\n\r" else None) for code in (*range(32), 127)}
