"""Puts the similarities of any embedding model on one scale.

One model gives unrelated texts a cosine of 0.1, another one 0.8. So the engine embeds some unrelated reference texts once for
each model. Their mean is what all texts have in common, and is removed. What similarity remains among them is chance.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import Vectors, unit

REFERENCE_PATH: Final = Path(__file__).parent.parent / "data" / "reference_texts.txt"
ROUNDING_MAX: Final = 0.01  # of a vector in half precision
CHANCE_QUANTILE: Final = 0.98
DEFAULT_CHANCE: Final = 0.19  # of all-MiniLM-L6-v2, rounded up


class Calibration(NamedTuple):
    """The correction for one vector space."""

    space: str
    common: Vectors  # one row: the direction of the mean
    # for the cosine of centred vectors; below 1 for a model with more chance similarity than the
    # default one
    scale: float

    def centred(self, vectors: Vectors) -> Vectors:
        """Rows of length 1, without the common direction. A text that has no other one matches nothing."""
        rest = vectors - (vectors @ self.common.T) * self.common
        return unit(rest * (np.linalg.norm(rest, axis=1, keepdims=True) > ROUNDING_MAX))


def calibrate(embedder: Embedder) -> Calibration:
    """Measure the current model. Raises EmbeddingFailed."""
    space, vectors = embedder.embed(REFERENCE_PATH.read_text(encoding="utf-8").splitlines())
    calibration = Calibration(space, unit(unit(vectors).mean(axis=0, keepdims=True)), scale=1.0)
    centred = calibration.centred(vectors)
    chance = float(
        np.quantile((centred @ centred.T)[np.triu_indices(len(centred), 1)], CHANCE_QUANTILE)
    )
    return calibration._replace(scale=DEFAULT_CHANCE / max(chance, DEFAULT_CHANCE))
