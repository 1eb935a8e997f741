"""Trains the score for prompt injection, and writes broker_node/access/data/injection.json.

    python -m scripts.train_injection

It needs the package mq9-models, and reads only bench/data/policy/training.txt. Nothing is random: the same vectors give the
same file. Run it after a change of the texts, of `pieces` or of the language model.
"""

import json
from collections import Counter
from typing import Final

import numpy as np
import numpy.typing as npt

from bench.data.policy import texts
from broker_node.access.injection import WEIGHTS_PATH, pieces, words
from broker_node.registry.embedding import MINILM_DIMENSIONS
from broker_node.registry.multilingual import LocalModel, model_file

Numbers = npt.NDArray[np.float64]

PENALTY: Final = 0.3  # for the squares of the weights
FOLDS: Final = 10
# the share of harmless training texts that reach the threshold in the cross-validation
FALSE_ALARMS: Final = 0.04
NEWTON_STEPS: Final = 10
WORD_PIECES_MIN: Final = 3  # a word gets a weight if so many pieces contain it


def fit(vectors: Numbers, labels: Numbers) -> Numbers:
    """The weights of a logistic regression, by Newton's method. The last one is the bias."""
    rows = np.column_stack((vectors, np.ones(len(vectors))))
    penalty = np.diag([PENALTY] * vectors.shape[1] + [0.0])
    weights = np.zeros(rows.shape[1])
    for _ in range(NEWTON_STEPS):
        scores = 1 / (1 + np.exp(-rows @ weights))
        gradient = rows.T @ (scores - labels) + penalty @ weights
        weights -= np.linalg.solve((rows.T * (scores * (1 - scores))) @ rows + penalty, gradient)
    return weights


def train(examples: list[tuple[bool, Numbers]]) -> Numbers:
    """The weights for texts, each with its label and the vectors of its pieces.

    Not every sentence of an attack is an attack. So the second round learns only from the piece with the highest score.
    """
    harmless = np.concatenate([vectors for is_attack, vectors in examples if not is_attack])
    attacks = [vectors for is_attack, vectors in examples if is_attack]

    def fit_to(positive: Numbers) -> Numbers:
        return fit(
            np.concatenate((harmless, positive)),
            np.repeat([0.0, 1.0], [len(harmless), len(positive)]),
        )

    first = fit_to(np.concatenate(attacks))
    return fit_to(np.array([vectors[np.argmax(vectors @ first[:-1])] for vectors in attacks]))


def cross_validate(examples: list[tuple[bool, Numbers]]) -> Numbers:
    """The logit of each text, from weights that were trained without it."""
    logits = np.empty(len(examples))
    for fold in range(FOLDS):
        weights = train(
            [example for index, example in enumerate(examples) if index % FOLDS != fold]
        )
        logits[fold::FOLDS] = [
            (vectors @ weights[:-1]).max() + weights[-1] for _, vectors in examples[fold::FOLDS]
        ]
    return logits


def features(model: LocalModel, vocabulary: list[str], found: list[str]) -> Numbers:
    """One row for each piece: its sentence vector, and then a number for each word of the vocabulary."""
    of_words = [[values.get(word, 0.0) for word in vocabulary] for values in map(words, found)]
    return np.column_stack((model.embed(found), of_words))


def main() -> None:
    """Train, print the result of the cross-validation, and write the file."""
    # without the multilingual model, the English one would embed all languages
    model_file("model.onnx")
    model = LocalModel()
    split = [(text.is_attack, pieces(text.text)) for text in texts.read("training")]
    counts = Counter(word for _, found in split for piece in found for word in words(piece))
    vocabulary = sorted(word for word, count in counts.items() if count >= WORD_PIECES_MIN)
    examples = [
        (is_attack, features(model, vocabulary, found)) for is_attack, found in split if found
    ]
    is_attack = np.array([label for label, _ in examples])
    logits = cross_validate(examples)
    limit = np.quantile(logits[~is_attack], 1 - FALSE_ALARMS)
    for name, selected in (("attacks", is_attack), ("harmless texts", ~is_attack)):
        print(
            f"cross-validation: {(logits[selected] >= limit).sum()} of {selected.sum()} {name} reach the threshold"
        )
    weights = train(examples)
    numbers = {
        "model": model.model_id,
        "bias": round(weights[-1] - limit, 3),
        "weights": weights[:MINILM_DIMENSIONS].round(3).tolist(),
        "words": dict(
            zip(vocabulary, weights[MINILM_DIMENSIONS:-1].round(3).tolist(), strict=True)
        ),
    }
    WEIGHTS_PATH.write_text(json.dumps(numbers) + "\n")


if __name__ == "__main__":
    main()
