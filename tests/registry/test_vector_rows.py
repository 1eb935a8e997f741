"""Vectors that are stored with one byte for each dimension."""

import numpy as np

from broker_node.registry.embedding import unit
from broker_node.registry.vector_rows import VectorRows


def test_what_all_vectors_share_costs_no_precision() -> None:
    """Some models have one large dimension, which would determine the scale of each row."""
    vectors = np.random.default_rng(1).normal(size=(200, 64)).astype(np.float32)
    vectors[:, 0] = 100
    vectors = unit(vectors)
    rows = VectorRows(64, floats_max=50)
    for part in np.split(vectors, 5):
        rows.append(part)
    assert np.abs(rows.read(slice(200)) - vectors).max() < 0.0005
    assert np.abs(rows.products(vectors[:3], slice(200)) - vectors[:3] @ vectors.T).max() < 0.0005
