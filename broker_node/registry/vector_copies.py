"""Rows with equal vectors, such as the examples of agents from one template.

They share one node of the graph. As separate nodes, they would use all their links for each other,
and cut other nodes off the graph.
"""

from itertools import islice
from typing import Final

import numpy as np
import numpy.typing as npt

from broker_node.registry.embedding import Vectors

# vectors without a copy that are remembered; a frequent one recurs among them
RECENT_MAX: Final = 32_768
PROPOSED_MAX: Final = 256  # rows of one node; more than GRAPH_DEPTH_MAX
_STEPS: Final = 256  # of a coordinate, so that the rounding errors of a model do not matter


class VectorCopies:
    """The rows of each node. A node has the number of its first row. Not thread-safe."""

    def __init__(self) -> None:
        # Recent nodes with one row: the node of each fingerprint, and the fingerprint of each node.
        self._recent: dict[int, int] = {}
        self._fingerprints: dict[int, int] = {}
        # Nodes that have got copies: the node of each fingerprint, the rows of each node in their
        # order, and the node of each of these rows.
        self._shared: dict[int, int] = {}
        self._rows: dict[int, dict[int, None]] = {}
        self._node_of: dict[int, int] = {}

    def add(self, row: int, vector: Vectors) -> bool:
        """Add a row. Return whether it needs a node, because no known row has the same vector."""
        fingerprint = hash(np.rint(vector * _STEPS).astype(np.int16).tobytes())
        if (node := self._recent.pop(fingerprint, None)) is not None:
            del self._fingerprints[node]
            self._shared[fingerprint] = node
            self._rows[node] = {node: None}
            self._node_of[node] = node
        node = self._shared.get(fingerprint)
        if node is not None and node in self._rows:
            self._rows[node][row], self._node_of[row] = None, node
            return False
        if len(self._recent) >= RECENT_MAX:
            self._recent, self._fingerprints = {}, {}
        self._recent[fingerprint], self._fingerprints[row] = row, fingerprint
        return True

    def remove(self, row: int) -> int | None:
        """Remove a row. Return its node if that has no other row, and so must be deleted."""
        if row in self._fingerprints:
            del self._recent[self._fingerprints.pop(row)]
        node = self._node_of.pop(row, None)
        if node is None:
            return row
        del self._rows[node][row]
        if self._rows[node]:
            return None
        del self._rows[node]
        return node

    def rows_of(self, nodes: npt.NDArray[np.int64], copies_max: int) -> npt.NDArray[np.int64]:
        """Return one row of each node, and about `copies_max` more rows of the first nodes."""
        if not self._rows:
            return nodes
        rows: list[int] = []
        for node in nodes.tolist():
            if node in self._rows:
                copies = list(islice(self._rows[node], PROPOSED_MAX if copies_max > 0 else 1))
                copies_max -= len(copies) - 1
                rows += copies
            else:
                rows.append(node)
        return np.asarray(rows, np.int64)
