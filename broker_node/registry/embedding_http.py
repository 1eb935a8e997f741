"""Vectors from an OpenAI-compatible HTTP service (`POST URL/embeddings`).

The registry's own threads call it, so it may block. Services do not tell their limits. So while the
probe works, a failed batch is halved, and a failed text is shortened. Every other failure is an
EmbeddingFailed.
"""

from functools import partial
from typing import Final
from urllib.parse import urlsplit

import msgspec
import numpy as np

from broker_node.registry.embedding import EmbeddingFailed, NotReady, Vectors, unit
from mq9.common.base.clock import Clock
from mq9.common.files.json_depth import shallow
from mq9.common.net.model_health import Cause, ServiceError, ServiceHealth
from mq9.common.net.model_service import ModelService

# 64 vectors of 4,096 dimensions take about 6 MB as decimal text
RESPONSE_BYTES_MAX: Final = 64 * 1024 * 1024
# its square is still a valid float32; infinity and NaN also fail the comparison
COMPONENT_MAX: Final = 1e18
BATCH_TEXTS_MAX: Final = 64
# one text above the token limit of a service (about 8,000) fails the whole batch
TEXT_CHARS_MAX: Final = 8_000
# A failed text of this length is not shortened further, and gets a vector that matches nothing.
TEXT_CHARS_MIN: Final = 32
_SHRINK_AFTER_TIMEOUT: Final = 8  # instead of 2, because each such step takes seconds
_PROBE_TEXT: Final = "ready"
# Routing waits during a rate limit, so the local model replaces a service that refuses for longer.
THROTTLED_S_MAX: Final = 10.0


class _Item(msgspec.Struct):
    embedding: list[float]
    index: int | None = None


class _Response(msgspec.Struct):
    data: list[_Item]


class HttpEmbedding:
    """One model of an embedding service."""

    def __init__(self, url: str, model: str, key: str, timeout_s: float, clock: Clock) -> None:
        probe = partial(self._request, [_PROBE_TEXT], is_probe=True)
        self.health = ServiceHealth(probe, THROTTLED_S_MAX, clock)
        self._service = ModelService(url, "/embeddings", key, clock, self.health)
        parts = urlsplit(url)
        self.model_id = f"http:{parts.netloc.rpartition('@')[2]}{parts.path}:{model}"
        self._model = model
        self._timeout_s = timeout_s
        self._clock = clock
        self._batch_texts = BATCH_TEXTS_MAX
        self._dimensions = 0  # of the latest reply
        self._paused_until_s = 0.0

    def can_read(self, text: str) -> bool:
        """Return True: a service does not tell its languages, so the operator must choose well."""
        return True

    def embed(self, texts: list[str], *, query: bool = False) -> Vectors:
        if self._clock.monotonic_s() < self._paused_until_s:
            raise NotReady("the service limits the rate of requests")
        texts = [text[:TEXT_CHARS_MAX] or " " for text in texts]
        rows: list[list[float]] = []
        while batch := texts[len(rows) : len(rows) + self._batch_texts]:
            self._add_rows(batch, rows, is_first_try=True)
        if len(set(map(len, rows))) > 1:
            raise EmbeddingFailed(f"{self._service.host} returned vectors of different lengths")
        return unit(np.asarray(rows, np.float32) if rows else np.zeros((0, 1), np.float32))

    def close(self) -> None:
        """Close the connections."""
        self._service.close()

    def _add_rows(
        self, texts: list[str], rows: list[list[float]], *, is_first_try: bool = False
    ) -> bool:
        """Append the vectors of the texts to `rows`. Returns whether one had to be shortened."""
        started_s = self._clock.monotonic_s()
        try:
            rows += self._request(texts)
        except ServiceError as raised:
            failure = raised
        else:
            return False
        if len(texts) == 1 or not failure.is_rejection:  # A split loses nothing, and is quick then.
            self._require_working_service(failure, started_s)
        if is_first_try and not failure.is_rejection:  # An outage can have ended before the probe.
            return self._add_rows(texts, rows)
        if len(texts) == 1:
            self._add_shortened(texts[0], rows, failure)
            return True
        half = (len(texts) + 1) // 2
        shortened = [self._add_rows(part, rows) for part in (texts[:half], texts[half:])]
        if not any(shortened):  # The size of the batch was the only obstacle.
            self._batch_texts = min(self._batch_texts, half)
        return any(shortened)

    def _add_shortened(self, text: str, rows: list[list[float]], failure: ServiceError) -> None:
        if len(text) <= TEXT_CHARS_MIN:
            rows.append([0.0] * self._dimensions)
            return
        divisor = _SHRINK_AFTER_TIMEOUT if failure.is_timeout else 2
        self._add_rows([text[: max(len(text) // divisor, TEXT_CHARS_MIN)]], rows)

    def _require_working_service(self, failure: ServiceError, started_s: float) -> None:
        """Raise an EmbeddingFailed, unless the texts have caused the failure."""
        cause = self.health.cause_of(failure, started_s)
        if cause is Cause.BUSY:  # It stays in use, because another model would embed all agents.
            pause_s = min(failure.retry_after_s, THROTTLED_S_MAX)
            self._paused_until_s = self._clock.monotonic_s() + pause_s
            raise NotReady("the service limits the rate of requests") from failure
        if cause is Cause.DOWN:
            detail = f": {failure.detail!r}" if failure.detail else ""
            raise EmbeddingFailed(f"{self._service.host}: {failure}{detail}") from failure

    def _request(self, texts: list[str], *, is_probe: bool = False) -> list[list[float]]:
        body, read = {"model": self._model, "input": texts}, partial(self._read, len(texts))
        return self._service.post(
            body, read, self._timeout_s, RESPONSE_BYTES_MAX, is_probe=is_probe
        )

    def _read(self, count: int, reply: bytes) -> list[list[float]]:
        items = msgspec.json.decode(shallow(reply), type=_Response).data
        if len(items) != count:
            raise ServiceError(f"{len(items)} vectors for {count} texts")
        rows = [item.embedding for item in sorted(items, key=lambda item: item.index or 0)]
        if not (rows[0] and (np.abs(np.asarray(rows, np.float64)) < COMPONENT_MAX).all()):
            raise ServiceError("the vectors are empty or infinite")
        self._dimensions = len(rows[0])
        return rows
