"""Fits projection.npz: a small network that maps vectors of the multilingual model into the space of all-MiniLM-L6-v2.

    python models/fit_projection.py VECTORS.npz models/projection.npz

VECTORS.npz contains two arrays with one row for each pair of texts. `multilingual` has the vectors of the published
multilingual model for a text in any language, and `english` those of all-MiniLM-L6-v2 for the same text in English.
README.md names the texts that we used.
"""

import sys
from typing import Any

import numpy as np

INNER = 1024
ROUNDS = 6  # through all pairs; more of them improve only the fit to these texts
BATCH = 512
RIDGE = 3.0
NOISE = 0.005  # added to each number of a vector, because translations differ
TEMPERATURE = 0.05
# share of the loss that separates a text from the others of the batch; the rest is the cosine
CONTRAST = 0.15
RATE = 1e-3
DECAY = 0.01


def project(weights: dict[str, Any], vectors: Any) -> tuple[Any, Any]:
    """The mapped vectors, and the state of the inner layer."""
    inner = np.maximum(vectors @ weights["inner"] + weights["bias"], 0)
    return vectors @ weights["direct"] + inner @ weights["outer"], inner


def gradients(weights: dict[str, Any], source: Any, target: Any) -> dict[str, Any]:
    """The gradients of the loss for one batch of pairs."""
    mapped, inner = project(weights, source)
    lengths = np.linalg.norm(mapped, axis=1, keepdims=True) + 1e-6
    unit = mapped / lengths
    logits = unit @ target.T / TEMPERATURE
    # the same text twice
    logits[(target @ target.T > 0.95) & ~np.eye(len(target), dtype=bool)] = -99
    shares = np.exp(logits - logits.max(axis=1, keepdims=True))
    shares /= shares.sum(axis=1, keepdims=True)
    by_unit = (
        CONTRAST * 0.3 * (shares - np.eye(len(target), dtype=np.float32)) @ target / TEMPERATURE
        - (1 - CONTRAST) * 3 * target
    )
    by_mapped = (
        (by_unit - unit * (by_unit * unit).sum(axis=1, keepdims=True)) / lengths / len(target)
    )
    by_inner = by_mapped @ weights["outer"].T * (inner > 0)
    return {
        "direct": source.T @ by_mapped,
        "outer": inner.T @ by_mapped,
        "inner": source.T @ by_inner,
        "bias": by_inner.sum(axis=0),
    }


def fit(source: Any, target: Any) -> dict[str, Any]:
    """Begin with the best linear map, and improve it with Adam."""
    random = np.random.default_rng(0)
    size = source.shape[1]
    direct = np.linalg.solve(
        source.T @ source + RIDGE * np.eye(size, dtype=np.float32), source.T @ target
    )
    weights = {
        "direct": direct.astype(np.float32),
        "inner": random.standard_normal((size, INNER)).astype(np.float32),
        "bias": np.zeros(INNER, np.float32),
        "outer": np.zeros((INNER, size), np.float32),
    }
    means = {name: np.zeros_like(values) for name, values in weights.items()}
    squares = {name: np.zeros_like(values) for name, values in weights.items()}
    steps = ROUNDS * len(source) // BATCH
    for step in range(1, steps + 1):
        batch = random.integers(0, len(source), BATCH)
        noisy = source[batch] + NOISE * random.standard_normal((BATCH, size)).astype(np.float32)
        rate = RATE * min(1, step / 50) * (1 - step / (steps + 1))
        for name, gradient in gradients(weights, noisy, target[batch]).items():
            means[name] += 0.1 * (gradient - means[name])
            squares[name] += 0.01 * (gradient**2 - squares[name])
            change = (
                means[name] / (1 - 0.9**step) / (np.sqrt(squares[name] / (1 - 0.99**step)) + 1e-7)
            )
            scale = size**0.5 if name == "inner" else 1  # its weights are larger
            weights[name] -= (
                rate
                * scale
                * (change + (DECAY * weights[name] / scale if name in {"inner", "outer"} else 0))
            )
    return weights


if __name__ == "__main__":
    pairs = np.load(sys.argv[1])
    fitted = fit(pairs["multilingual"].astype(np.float32), pairs["english"].astype(np.float32))
    np.savez_compressed(
        sys.argv[2], **{name: values.astype(np.float16) for name, values in fitted.items()}
    )
