"""Decides which topics a sentence is about, from the examples in the access document.

The score of a topic adds two views of the sentence vectors, which make different mistakes:

- Kernel ridge regression learns which differences between the examples matter. Its target is 1 for
  the examples of the topic, and 0 for all others.
- The nearest examples of the topic must be nearer than the nearest other ones, and nearer than an
  unrelated text usually is. This keeps texts out that resemble no example at all.

The constants were chosen with the development data of `python -m bench.policy topics`.
"""

from collections import OrderedDict
from collections.abc import Generator
from typing import Final

import numpy as np

from broker_node.policy.examples import Examples
from broker_node.policy.sentences import first_sentences
from broker_node.registry.embedding import Vectors
from broker_node.registry.multilingual import LocalModel
from mq9.common.config.limits import TOPIC_SENTENCES_MAX
from mq9.policy.readers import Reader, read_here

THRESHOLD: Final = 0.25  # a sentence with a higher score is about the topic
_KERNEL_SHARPNESS: Final = 2.0
_RIDGE: Final = 0.1
_NEIGHBOURS: Final = 3
_UNRELATED_SIMILARITY: Final = 0.4
_NEIGHBOURS_WEIGHT: Final = 2.0

_STEP_TEXTS: Final = 16  # about 60 ms; then another user is next
# 12 MB. Histories, results and retries repeat sentences that the model has just read.
_CACHED_SENTENCES: Final = 8192


class Classifier:
    """The result of fitting one set of examples. `vectors` has a row for each of their texts."""

    def __init__(self, examples: Examples, vectors: Vectors) -> None:
        self.examples = examples
        self._vectors = vectors
        # a row for each example, and a column for each topic
        self._has_topic = np.array(
            [
                [topic in own for topic in examples.topics]
                for own in examples.topics_by_text.values()
            ]
        )
        kernel = _kernel(vectors @ vectors.T) + _RIDGE * np.eye(len(vectors), dtype=np.float32)
        self._weights = np.linalg.solve(kernel, self._has_topic.astype(np.float32))

    def scores(self, sentences: Vectors, topic: str) -> Vectors:
        """The score of each sentence."""
        column = self.examples.topics.index(topic)
        similarity, has_topic = sentences @ self._vectors.T, self._has_topic[:, column]
        to_others = np.maximum(_nearest(similarity[:, ~has_topic]), _UNRELATED_SIMILARITY)
        lead = _nearest(similarity[:, has_topic]) - to_others
        scores: Vectors = _kernel(similarity) @ self._weights[:, column] + _NEIGHBOURS_WEIGHT * lead
        return scores


def _kernel(similarity: Vectors) -> Vectors:
    """A Gaussian kernel, shifted so that it is 0 for orthogonal vectors."""
    kernel = np.exp(_KERNEL_SHARPNESS * (similarity - 1)) - np.exp(-_KERNEL_SHARPNESS)
    return np.asarray(kernel, np.float32)


def _nearest(similarity: Vectors) -> Vectors:
    """The mean of the highest values in each row; 0 if there are no columns."""
    if not similarity.shape[1]:
        return np.zeros(len(similarity), np.float32)
    return np.asarray(np.sort(similarity)[:, -_NEIGHBOURS:].mean(axis=1), np.float32)


class TopicModel:
    """Reads messages, in steps. Use it from one thread. Its methods raise EmbeddingFailed."""

    def __init__(self, model: LocalModel, read: Reader = read_here) -> None:
        self._read = read
        self._model = model
        self._classifier: Classifier | None = None
        # They stay when the document changes, so that only new examples need the model.
        self._example_vectors: dict[str, Vectors] = {}
        self._sentence_vectors: OrderedDict[str, Vectors] = OrderedDict()

    def prepare(self, examples: Examples) -> Classifier | None:
        """Do one step towards the classifier for these examples, and return it if it is ready."""
        if self._classifier is not None and self._classifier.examples == examples:
            return self._classifier
        known = self._example_vectors
        if missing := [text for text in examples.topics_by_text if text not in known]:
            texts = missing[:_STEP_TEXTS]
            known.update(zip(texts, self._model.embed(texts), strict=True))
            return None
        self._example_vectors = {text: known[text] for text in examples.topics_by_text}
        self._classifier = Classifier(examples, np.stack(list(self._example_vectors.values())))
        return self._classifier

    def read(
        self, payload: bytes, examples: Examples, topics: tuple[str, ...]
    ) -> Generator[None, None, tuple[dict[str, list[str]], bool]]:
        """Yield after each step. Returns the sentences by topic, and whether it has read all."""
        while (classifier := self.prepare(examples)) is None:
            yield
        sentences = self._read(first_sentences, payload)
        is_complete = len(sentences) <= TOPIC_SENTENCES_MAX
        del sentences[TOPIC_SENTENCES_MAX:]

        found: dict[str, list[str]] = {}
        for start in range(0, len(sentences), _STEP_TEXTS):
            if start:
                yield
            some = sentences[start : start + _STEP_TEXTS]
            windows = [self._window_vectors(each) for each in some]
            vectors = np.concatenate(windows)
            sentence_of_row = np.repeat(np.arange(len(some)), [len(each) for each in windows])
            for topic in topics:
                is_about_topic = classifier.scores(vectors, topic) > THRESHOLD
                for index in np.unique(sentence_of_row[is_about_topic]):
                    found.setdefault(topic, []).append(some[index])
        return found, is_complete

    def _window_vectors(self, sentence: str) -> Vectors:
        """Return one row for a sentence, or several if the model cannot read it at once."""
        cache = self._sentence_vectors
        if sentence not in cache:
            cache[sentence] = self._model.embed(self._model.windows(sentence))
            if len(cache) > _CACHED_SENTENCES:
                cache.popitem(last=False)
        cache.move_to_end(sentence)
        return cache[sentence]
