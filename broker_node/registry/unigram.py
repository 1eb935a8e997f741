"""The Unigram tokenizer of the multilingual model: text -> rows of its table of embeddings.

It splits a text into the most probable sequence of pieces, like SentencePiece. The vocabulary has
250,000 pieces. As a Python dictionary they would take 40 MB, so the files contain only their
hashes, sorted, and the broker maps them into memory. Row i of the embeddings belongs to hash i;
`SPECIAL` counts the rows after the last hash.
"""

import unicodedata
from collections.abc import Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

PIECE_CHARS_MAX: Final = 16  # the longest piece of the vocabulary
CHARS_PER_TOKEN_MAX: Final = 12  # ordinary texts have fewer; limits the time for hostile ones
# same as the reference: an unknown character is less probable than every piece
UNKNOWN_PENALTY: Final = 10.0
START, END, UNKNOWN = SPECIAL = (0, 1, 2)
WORD_START: Final = "▁"

Hashes = npt.NDArray[np.uint64]
_FACTOR: Final = np.uint64(0x9E3779B97F4A7C15)


def hashes(codes: Hashes, length: int, shorter: Hashes | None = None) -> Hashes:
    """Return the hash of each substring of this length.

    `shorter` contains those of length - 1, if they are known.
    """
    if shorter is None:
        shorter = hashes(codes, length - 1) if length > 1 else np.zeros(len(codes) + 1, np.uint64)
    result: Hashes = (shorter[: len(codes) - length + 1] + codes[length - 1 :]) * _FACTOR
    return result ^ (result >> np.uint64(29))


def code_points(text: str) -> Hashes:
    """Return the characters of a text as numbers."""
    return np.frombuffer(text.encode("utf-32-le", "replace"), "<u4").astype(np.uint64)


class Unigram:
    """A tokenizer for one vocabulary.

    `pieces` are the sorted hashes of the vocabulary, and `scores` the logarithms of their
    probabilities.
    """

    def __init__(self, pieces: Hashes, scores: npt.NDArray[np.float32]) -> None:
        self._pieces = pieces
        self._scores = scores
        self._unknown_score = float(scores.min()) - UNKNOWN_PENALTY

    def encode(self, text: str, tokens_max: int) -> list[int]:
        """Return the rows of the start token, the pieces of `text`, and the end token.

        The result has at most `tokens_max` rows, which must be at least 2.
        """
        special = len(self._pieces)
        rows = [special + START]
        words = normalize(text[: tokens_max * CHARS_PER_TOKEN_MAX]).split()
        if words:
            rows += self._split(WORD_START + f" {WORD_START}".join(words))[: tokens_max - 2]
        return [*rows, special + END]

    def _split(self, text: str) -> list[int]:
        """Return the rows of the most probable pieces (the Viterbi algorithm).

        No piece contains a space, so a space separates words.
        """
        size = len(text)
        best = [0.0] + [-np.inf] * size  # the score of the best pieces up to each position
        # The start and the row of the last of these pieces. The row -1 stands for a space.
        last: list[tuple[int, int]] = [(0, -1)] * (size + 1)
        starts = self._matches(text)
        for start, char in enumerate(text):
            score = best[start]
            if char == " ":
                best[start + 1], last[start + 1] = score, (start, -1)
                continue
            if score + self._unknown_score > best[start + 1]:
                best[start + 1] = score + self._unknown_score
                last[start + 1] = (start, len(self._pieces) + UNKNOWN)
            for end, row, piece_score in starts[start]:
                if score + piece_score > best[end]:
                    best[end], last[end] = score + piece_score, (start, row)
        rows: list[int] = []
        end = size
        while end:
            end, row = last[end]
            # adjacent unknown characters are one token
            is_repeated = row == len(self._pieces) + UNKNOWN and rows[-1:] == [row]
            if row >= 0 and not is_repeated:
                rows.append(row)
        return rows[::-1]

    def _matches(self, text: str) -> Sequence[list[tuple[int, int, float]]]:
        """Return the end, row and score of each piece in the text, by start."""
        codes = code_points(text)
        found: list[list[tuple[int, int, float]]] = [[] for _ in text]
        shorter: Hashes | None = None
        for length in range(1, min(PIECE_CHARS_MAX, len(codes)) + 1):
            shorter = hashes(codes, length, shorter)
            rows = np.minimum(np.searchsorted(self._pieces, shorter), len(self._pieces) - 1)
            starts = np.flatnonzero(self._pieces[rows] == shorter)
            matching = rows[starts]
            for start, row, score in zip(
                starts.tolist(), matching.tolist(), self._scores[matching].tolist(), strict=True
            ):
                found[start].append((start + length, row, score))
        return found


def normalize(text: str) -> str:
    """Return the form of a text in the vocabulary: NFKC, with spaces for invisible characters and
    without control characters.
    """
    if text.isascii() and text.isprintable():
        return text
    return unicodedata.normalize("NFKC", "".join(map(_clean, text)))


def _clean(char: str) -> str:
    category = unicodedata.category(char)
    if char.isspace() or category == "Cf":
        return " "
    return "" if category == "Cc" else char
