"""The multilingual model: vectors for texts that are not English, in the vector space of
all-MiniLM-L6-v2.

The package `mq9-models` (folder `models`) contains its files. The largest one is the table of
embeddings. The broker maps it into memory, and reads only the rows of the pieces that occur.
"""

import importlib.util
import logging
import threading
from pathlib import Path
from typing import Any, Final

import numpy as np

from broker_node.registry.embedding import (
    MINILM_DIMENSIONS,
    EmbeddingFailed,
    MiniLm,
    Vectors,
    open_session,
    run,
    verified,
)
from broker_node.registry.fit.readable import has_multilingual_script
from broker_node.registry.unigram import Unigram

log = logging.getLogger("mq9.registry")

PACKAGE: Final = "mq9_models"
TOKENS_MAX: Final = 128
SHA256: Final = {
    "embeddings.npy": "27ca880ba65f6008239164002c3720b30353c431c0d4d5f662aab533ced5032a",
    "model.onnx": "baba8b835c58accb1186a3a9ca4a4ad9a0ff976107b2f3a569c30ef284dc70bd",
    "pieces.npy": "c86f74f7c04ab70c45f603a809c7981910726804bccaa4fd5c2c10128c7bf68d",
    "scales.npy": "ccb56cabb44a538f111a4c65cf29cd2f64ac607457e5be4b91e4ad3bf28293ad",
    "scores.npy": "814161882fb5d200cf07176a7191254867de8505c6b82c6da3d9093934001609",
}


class Multilingual:
    """paraphrase-multilingual-MiniLM-L12-v2 for fifty languages, with onnxruntime.

    A text takes about 5 ms of CPU time.
    """

    model_id = "multilingual-minilm-l12-v2/1"

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._lock = threading.Lock()
        self._session: Any = None
        self._tables: _Tables | None = None

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        session, tables = self._load()
        vectors = np.empty((len(texts), MINILM_DIMENSIONS), np.float32)
        for row, text in enumerate(texts):  # see MiniLm
            embeddings = tables.embeddings(tables.tokenizer.encode(text, TOKENS_MAX))[np.newaxis]
            vectors[row] = run(
                session,
                "vectors",
                {"embeddings": embeddings, "mask": np.ones(embeddings.shape[:2], np.float32)},
            )
        return vectors

    def can_read(self, text: str) -> bool:
        return has_multilingual_script(text)

    def truncates(self, text: str) -> bool:
        """Return whether the text has more tokens than the model reads."""
        _, tables = self._load()
        return len(tables.tokenizer.encode(text, TOKENS_MAX + 1)) > TOKENS_MAX

    def _load(self) -> tuple[Any, _Tables]:
        with self._lock:
            if self._session is None or self._tables is None:
                self._tables = _Tables()
                self._session = open_session(model_file("model.onnx"), self._threads)
            return self._session, self._tables

    def close(self) -> None:
        self._session = None


class _Tables:
    """The vocabulary and the embeddings of its pieces, mapped into memory."""

    def __init__(self) -> None:
        self.tokenizer = Unigram(_map("pieces.npy"), _map("scores.npy"))
        self._levels = _map("embeddings.npy")
        self._scales = _map("scales.npy")

    def embeddings(self, rows: list[int]) -> Vectors:
        """Return the embeddings of some pieces.

        Each byte contains two numbers of 4 bits, and each group of numbers has a scale
        (models/build_model.py).
        """
        packed, scales = self._levels[rows], self._scales[rows].astype(np.float32)
        levels = np.stack((packed & 15, packed >> 4), axis=2).reshape(
            len(rows), scales.shape[1], -1
        )
        embeddings: Vectors = (levels - np.float32(7.5)) * scales[:, :, np.newaxis]
        return embeddings.reshape(len(rows), MINILM_DIMENSIONS)


def _map(name: str) -> Any:
    return np.load(model_file(name), mmap_mode="r")


def model_file(name: str) -> Path:
    """Return a verified file of the package. Raises EmbeddingFailed.

    Unlike an import, this does not run the code of the package.
    """
    found = importlib.util.find_spec(PACKAGE)
    if found is None or found.origin is None:
        raise EmbeddingFailed(f"the package {PACKAGE} is not installed")
    return verified(Path(found.origin).with_name(name), SHA256[name])


class LocalModel:
    """MiniLm for English, and Multilingual for other languages if its package is installed.

    Their vectors are comparable, so a request finds agents in any language.
    """

    def __init__(self) -> None:
        self._english = MiniLm()
        self._others: Multilingual | None = Multilingual(self._english.threads)
        self._advice = ""  # logged with the first text in another language
        try:
            model_file("model.onnx")
        except EmbeddingFailed as failure:
            self._others = None
            self._advice = (
                f"a text seems not to be English, but {failure}; "
                "see the models in docs/start/install.md"
            )
        self.model_id = "+".join(
            model.model_id for model in (self._english, self._others) if model is not None
        )

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        if self._others is None:
            if self._advice and not all(map(self._english.is_english, texts)):
                log.info("%s", self._advice)
                self._advice = ""
            return self._english.embed(texts)
        is_english = np.array([self._english.is_english(text) for text in texts], bool)
        vectors = np.empty((len(texts), MINILM_DIMENSIONS), np.float32)
        for model, selected in ((self._english, is_english), (self._others, ~is_english)):
            if selected.any():
                vectors[selected] = model.embed(
                    [texts[index] for index in np.flatnonzero(selected)]
                )
        return vectors

    def can_read(self, text: str) -> bool:
        """Return whether the model that `embed` selects for this text can read it."""
        return self._model_for(text).can_read(text)

    def windows(self, text: str) -> list[str]:
        """Return the text and, if `embed` would ignore its end, overlapping tails of it.

        `embed` reads each word in at least one of them. Raises EmbeddingFailed.
        """
        found = [text]
        while (model := self._model_for(text)).truncates(text):
            read_chars = len(text) // 2
            while model.truncates(text[:read_chars]):
                read_chars //= 2
            text = text[max(read_chars * 3 // 4, 1) :]
            found.append(text)
        return found

    def _model_for(self, text: str) -> MiniLm | Multilingual:
        if self._others is None or self._english.is_english(text):
            return self._english
        return self._others

    def close(self) -> None:
        self._english.close()
        if self._others is not None:
            self._others.close()
