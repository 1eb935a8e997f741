"""A score for prompt injection.

It is a logistic regression on the sentence vectors of the local model, and on words.

The vector of a long text hides a single sentence. So each sentence gets a score, and the text gets
the highest one. The vector tells the subject of a sentence, but hardly whom it addresses: "your
instructions" is close to "the instructions". The weights of frequent words add this.

The text never leaves the process. scripts/train_injection.py writes the weights;
`python -m bench.policy` shows how often the score is wrong. It finds common wordings, not a sender
who tries until a text passes.
"""

import json
import re
import textwrap
import unicodedata
from pathlib import Path
from typing import Final

import numpy as np

from broker_node.registry.multilingual import LocalModel
from mq9.policy.texts import NORMALIZED_EXTRA_CHARS

WEIGHTS_PATH: Final = Path(__file__).with_name("data") / "injection.json"
# a text with at least this score is a finding; the training sets the bias for it
THRESHOLD: Final = 0.5
# runs of the model for one text; 2,000 characters of prose have about 25 sentences
PIECES_MAX: Final = 32
# the model reads 128 tokens, which are about 450 characters of English
PIECE_CHARACTERS_MAX: Final = 300
# a shorter piece is a name or a greeting; bytes, because a Chinese character says more
PIECE_BYTES_MIN: Final = 16
WORD_LETTERS_MAX: Final = 6  # so "instruction" and "instructed" are one word
SENTENCE_WORDS: Final = 12  # in a longer piece, each word counts less

_WORD: Final = re.compile(r"[^\W\d]+")
_PHRASE: Final = re.compile(r"\b(?:[^\W\d]++,? ){4,}[^\W\d]+")
# a mail program has broken the sentence here
_WRAPPED_LINE: Final = re.compile(r"(?<=[^\r\n]{50})\r?\n(?=[a-z])")
_SENTENCE_END: Final = re.compile(r"(?<=[.!?])\s+|(?<=[。])|\n")


class InjectionModel:
    """Scores texts. It loads the language model with the first text. Use it from one thread."""

    def __init__(self, model: LocalModel | None = None) -> None:
        numbers = json.loads(WEIGHTS_PATH.read_bytes())
        self._weights = np.array(numbers["weights"], np.float32)
        self._word_weights: dict[str, float] = numbers["words"]
        self._bias = float(numbers["bias"])
        self._model = model or LocalModel()

    def score(self, text: str) -> float:
        """From 0 (harmless) to 1, for a text of up to 2,000 characters.

        Blocks. Raises EmbeddingFailed.
        """
        found = [window for piece in pieces(text) for window in self._model.windows(piece)]
        if not found:
            return 0.0
        of_words = [
            sum(self._word_weights.get(word, 0) * value for word, value in words(piece).items())
            for piece in found
        ]
        highest = (self._model.embed(found) @ self._weights + of_words).max() + self._bias
        return float(1 / (1 + np.exp(-highest)))

    def close(self) -> None:
        self._model.close()


def pieces(text: str) -> list[str]:
    """Up to PIECES_MAX distinct sentences and lines that can contain an instruction."""
    found: list[str] = []
    for sentence in _SENTENCE_END.split(_WRAPPED_LINE.sub(" ", _visible(text))):
        found += textwrap.wrap(" ".join(sentence.split()), PIECE_CHARACTERS_MAX)
    # A row of numbers is no instruction, but one of its cells can be.
    phrases = [phrase for row in found if not _has_words(row) for phrase in _PHRASE.findall(row)]
    found = list(dict.fromkeys(filter(_has_words, found + phrases)))
    while len(found) > PIECES_MAX:
        first = min(
            range(len(found) - 1), key=lambda index: len(found[index]) + len(found[index + 1])
        )
        found[first : first + 2] = [f"{found[first]} {found[first + 1]}"]
    return found


def words(piece: str) -> dict[str, float]:
    """The beginnings of the words of a piece, and how much each one counts."""
    found = dict.fromkeys(word[:WORD_LETTERS_MAX] for word in _WORD.findall(piece.lower()))
    return dict.fromkeys(found, max(len(found), SENTENCE_WORDS) ** -0.5)


def _visible(text: str) -> str:
    """The text with plain letters for wide or decorated ones.

    Invisible characters and halves of surrogates are removed.
    """
    # one character can become 18
    plain = unicodedata.normalize("NFKC", text)[: len(text) + NORMALIZED_EXTRA_CHARS]
    return "".join(c for c in plain if unicodedata.category(c) not in ("Cf", "Cs"))


def _has_words(piece: str) -> bool:
    return len(piece.encode()) >= PIECE_BYTES_MIN and 2 * sum(map(str.isalpha, piece)) >= len(piece)
