"""Embedding models: the interface of a provider, and the local models.

The default is `LocalModel`: all-MiniLM-L6-v2 for English, and a multilingual model with the same
vector space for all other languages (multilingual.py).

Both threads of the registry use a provider at the same time. A provider loads its model with the
first text, so a broker without agents does not pay for it. Vectors are float32, one row per text,
with length 1. A provider raises only `EmbeddingFailed`; the registry then ranks by keywords until
the provider works again.
"""

import ctypes
import hashlib
import importlib
import logging
import os
import sys
import threading
from functools import cached_property
from pathlib import Path
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

from broker_node.registry import hub, model_runtime
from broker_node.registry.fit.readable import has_english_words
from broker_node.registry.language import is_english
from broker_node.registry.tokenizer import WordPiece

log = logging.getLogger("mq9.registry")

Vectors = npt.NDArray[np.float32]

# as in the training; more tokens do not improve the ranking (bench/discovery.py)
MINILM_TOKENS_MAX: Final = 128
MINILM_DIMENSIONS: Final = 384
BLEND_WORDLLAMA_SHARE: Final = 0.3  # the quality is the same from 0.2 to 0.5


class EmbeddingFailed(Exception):
    """The model could not embed the texts. The message gives the reason."""


class NotReady(EmbeddingFailed):
    """The model has not failed, but is downloading or slow, and no request may wait for it."""


class Downloading(NotReady):
    """The download of the model makes progress, but can take longer than any client waits."""


class EmbeddingProvider(Protocol):
    """An embedding model. Vectors are comparable if they have the same `model_id`."""

    @property
    def model_id(self) -> str: ...

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        """Return one vector of length 1 per text, in order.

        `query` is True for texts of a search. Raises EmbeddingFailed.
        """

    def can_read(self, text: str) -> bool:
        """Return whether the model has learned the language of a text.

        This does not load the model.
        """

    def close(self) -> None:
        """Release connections and memory. Do not embed afterwards."""


class MiniLm:
    """all-MiniLM-L6-v2 from huggingface.co (hub.py), with onnxruntime.

    A text takes about 5 ms of CPU time; the loaded model takes 70 MB.
    """

    model_id = "all-minilm-l6-v2/2"

    def __init__(self, threads: int = 0) -> None:
        """`threads` 0 means half of the processors, at most 4. The others remain for the event
        loop.
        """
        self.threads = threads or max(1, min(4, (os.cpu_count() or 1) // 2))
        self._lock = threading.Lock()
        self._download = hub.Download()
        self._session: Any = None

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        session, tokenizer = self._load(), self._tokenizer
        vectors = np.empty((len(texts), MINILM_DIMENSIONS), np.float32)
        # The model scales its numbers by the largest one of all texts in a run. So each text gets
        # its own run: the vector of a text must not depend on others. A run with many texts would
        # save only a tenth of the time.
        for row, text in enumerate(texts):
            ids = np.array([tokenizer.encode(text, MINILM_TOKENS_MAX)], np.int64)
            feeds = {
                "input_ids": ids,
                "attention_mask": np.ones_like(ids),
                "token_type_ids": np.zeros_like(ids),
            }
            # the model was trained for this mean
            vectors[row] = run(session, "last_hidden_state", feeds).mean(axis=1)
        return unit(vectors)

    def can_read(self, text: str) -> bool:
        return has_english_words(text)

    def truncates(self, text: str) -> bool:
        """Return whether the text has more tokens than the model reads."""
        return len(self._tokenizer.encode(text, MINILM_TOKENS_MAX + 1)) > MINILM_TOKENS_MAX

    def is_english(self, text: str) -> bool:
        """Return whether this model understands the text."""
        return is_english(text, self._tokenizer)

    @cached_property
    def _tokenizer(self) -> WordPiece:
        return WordPiece.load()

    def _load(self) -> Any:
        with self._lock:
            if self._session is None:
                if not model_runtime.is_installed():  # a download would be useless
                    raise EmbeddingFailed(model_runtime.MISSING)
                path = self._download.path()
                if path is None:
                    kind = EmbeddingFailed if self._download.has_failed else Downloading
                    raise kind("the search model is not downloaded yet")
                self._session = open_session(verified(path, hub.SHA256), self.threads)
            return self._session

    def close(self) -> None:
        self._session = None


def verified(path: Path, sha256: str) -> Path:
    """Return the path if its file has this SHA-256. Raises EmbeddingFailed otherwise."""
    try:
        with path.open("rb") as file:
            digest = hashlib.file_digest(file, "sha256").hexdigest()
    except OSError as failure:
        raise EmbeddingFailed(f"the model cannot be read: {failure}") from failure
    # A model file is a program, so run only the file that the project has tested.
    if digest != sha256:
        raise EmbeddingFailed(
            f"{path.resolve()} is not the file of this mq9 version (SHA-256 differs); delete it"
        )
    return path


def open_session(path: Path, threads: int) -> Any:
    """Load a model with onnxruntime. Raises EmbeddingFailed."""
    os.environ["ORT_DISABLE_TELEMETRY"] = "1"  # otherwise onnxruntime reports its use to Microsoft
    try:
        onnxruntime = importlib.import_module("onnxruntime")
    except ImportError as failure:
        raise EmbeddingFailed(f"onnxruntime is not installed: {failure}") from failure
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = threads
    options.inter_op_num_threads = 1
    options.log_severity_level = 3
    # the arena never frees the memory of the largest batch, and saves no time here
    options.enable_cpu_mem_arena = False
    # waiting threads must not use CPU time
    options.add_session_config_entry("session.intra_op.allow_spinning", "0")
    try:
        session = onnxruntime.InferenceSession(
            str(path), options, providers=["CPUExecutionProvider"]
        )
    except Exception as failure:  # onnxruntime has its own exception classes
        raise EmbeddingFailed(f"the model cannot be loaded: {failure}") from failure
    if sys.platform == "linux":
        # Return the memory that only the loading needed, 60 MB, to the system. Not every C library
        # has this function.
        trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        if trim is not None:
            trim(0)
    return session


def run(session: Any, output: str, feeds: dict[str, Any]) -> Vectors:
    """Return one output of the model for these inputs. Raises EmbeddingFailed."""
    try:
        result: Vectors = session.run([output], feeds)[0]
    except Exception as failure:
        # onnxruntime has its own exception classes, mostly for missing memory
        raise EmbeddingFailed(f"the model failed: {failure}") from failure
    return result


class WordLlama:
    """Static word vectors of the optional `wordllama` package: 0.1 ms per text, 30 MB.

    Less accurate for single sentences.
    """

    model_id = "wordllama-l2-supercat-256/1"

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._model: Any = None

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        # For a text without words, the model returns NaN, and `unit` replaces it by the zero
        # vector.
        return unit(
            np.asarray(self._load().embed([text or " " for text in texts], norm=True), np.float32)
        )

    def can_read(self, text: str) -> bool:
        return has_english_words(text)

    def _load(self) -> Any:
        with self._lock:
            if self._model is None:
                try:
                    package = importlib.import_module("wordllama")
                    # The package searches in `tokenizer/`, but its wheel contains `tokenizers/`. It
                    # finds the file from the parent folder.
                    folder = str(Path(str(package.__file__)).parent)
                    self._model = package.WordLlama.load(cache_dir=folder, disable_download=True)
                except (ImportError, OSError, ValueError) as failure:
                    raise EmbeddingFailed(
                        f"wordllama is not installed or incomplete: {failure}"
                    ) from failure
            return self._model

    def close(self) -> None:
        self._model = None


class Blend:
    """Two models in one vector space.

    A vector consists of the vectors of both models. They are scaled so that the product of two
    vectors is the weighted mean of the similarities. A contextual and a static model make mistakes
    for different queries, so together they rank better.
    """

    def __init__(
        self,
        main: EmbeddingProvider,
        other: EmbeddingProvider,
        share: float = BLEND_WORDLLAMA_SHARE,
    ) -> None:
        self._main = main
        self._other = other
        self._scales = (np.float32((1 - share) ** 0.5), np.float32(share**0.5))
        self.model_id = f"{main.model_id}+{share:g}*{other.model_id}"

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        main, other = (model.embed(texts, query=query) for model in (self._main, self._other))
        return np.concatenate((main * self._scales[0], other * self._scales[1]), axis=1)

    def can_read(self, text: str) -> bool:
        return self._main.can_read(text)

    def close(self) -> None:
        self._main.close()
        self._other.close()


def unit(vectors: Vectors) -> Vectors:
    """Scale each row to length 1.

    Rows without a direction (zero, NaN, infinite) become zero and match nothing.
    """
    with np.errstate(all="ignore"):
        lengths = np.linalg.norm(vectors, axis=1, keepdims=True)
        scaled = vectors / lengths
    is_valid = np.isfinite(scaled).all(axis=1) & (lengths[:, 0] > 0)
    return np.where(is_valid[:, np.newaxis], scaled, 0).astype(np.float32)
