"""Puts the similarities of any embedding model on the scale of the default one.

One model gives unrelated texts a cosine of 0.1, another one 0.8. So the engine embeds some
unrelated reference texts once for each model. Their mean is what all texts have in common, and is
shortened to the share that it has with the default model. What similarity remains among them is
chance. The default model needs neither correction, and routes best without.
"""

import math
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np

from broker_node.registry.embedder import Embedder
from broker_node.registry.embedding import Vectors, unit

REFERENCE_PATH: Final = Path(__file__).parent.parent / "data" / "reference_texts.txt"
ROUNDING_MAX: Final = 0.01  # of a vector in half precision
CHANCE_QUANTILE: Final = 0.98
# These two constants are measured with all-MiniLM-L6-v2, and rounded up.
DEFAULT_CHANCE: Final = 0.25
DEFAULT_COMMON_RATIO: Final = 0.29  # length along the common direction, over that of the rest


class Calibration(NamedTuple):
    """The correction for one vector space."""

    space: str
    common: Vectors  # one row: the direction of the mean
    kept: float  # the share of this direction that stays in a vector
    scale: float  # for cosines; below 1 if a model has more chance similarity than the default one

    def corrected(self, vectors: Vectors) -> Vectors:
        """Return the vectors with their common direction shortened, and with length 1.

        A text that has only the common direction gets the zero vector, and matches nothing.
        """
        along = (vectors @ self.common.T) * self.common
        rest = vectors - along
        has_meaning = np.linalg.norm(rest, axis=1, keepdims=True) > ROUNDING_MAX
        return unit((rest + np.float32(self.kept) * along) * has_meaning)


def calibrate(embedder: Embedder) -> Calibration:
    """Measure the current model. Raises EmbeddingFailed."""
    space, vectors = embedder.embed(REFERENCE_PATH.read_text(encoding="utf-8").splitlines())
    mean = unit(vectors).mean(axis=0, keepdims=True)
    along = min(1.0, float(np.linalg.norm(mean)))
    permitted = DEFAULT_COMMON_RATIO * math.sqrt(1 - along**2)
    kept = permitted / along if along > permitted else 1.0
    calibration = Calibration(space, unit(mean), kept, scale=1.0)

    corrected = calibration.corrected(vectors)
    cosines = (corrected @ corrected.T)[np.triu_indices(len(corrected), 1)]
    chance = float(np.quantile(cosines, CHANCE_QUANTILE))
    return calibration._replace(scale=DEFAULT_CHANCE / max(chance, DEFAULT_CHANCE))
