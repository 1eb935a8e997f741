"""The stored vectors of an agent: half precision, with a digest of the text of each vector.

The digests show which vectors are still valid: after a restart all of them, after a change of the agent those
of the unchanged texts. The record contains the vectors of the current model and of one other model. If a
failed model works again, the registry therefore embeds nothing twice.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final

import msgspec
import numpy as np

from broker_node.registry.embedding import Vectors
from broker_node.registry.records import decode
from mq9.errors import error

SPACES_KEPT: Final = 2
SPACE_BYTES_MAX: Final = 1024 * 1024  # a row stays small enough for replication; all vectors of the default model fit
_DIGEST_BYTES: Final = 8  # enough to distinguish the texts of one agent


class SpaceVectors(msgspec.Struct, array_like=True, frozen=True):
    """The vectors of one vector space: little-endian half precision, row after row."""

    space: str
    dimensions: int
    digests: tuple[bytes, ...]
    data: bytes

    @classmethod
    def of(cls, space: str, digests: tuple[bytes, ...], vectors: Vectors) -> SpaceVectors:
        """The first vectors, as far as they fit. The others are embedded again after a restart."""
        count = min(len(vectors), SPACE_BYTES_MAX // (2 * vectors.shape[1]))
        return cls(space, vectors.shape[1], digests[:count], vectors[:count].astype("<f2").tobytes())

    def vectors(self) -> Vectors:
        """The rows as float32."""
        return np.frombuffer(self.data, "<f2").astype(np.float32).reshape(len(self.digests), self.dimensions)


class VectorRecord(msgspec.Struct, array_like=True, frozen=True):
    """All stored vectors of an agent, the newest space first."""

    spaces: tuple[SpaceVectors, ...]

    def in_space(self, model_id: str) -> SpaceVectors | None:
        """The vectors of a model, with any number of dimensions."""
        return next((each for each in self.spaces if each.space.rpartition("/")[0] == model_id), None)

    def with_space(self, new: SpaceVectors) -> VectorRecord:
        """This record with `new` as its first space, and without the oldest spaces."""
        return VectorRecord((new, *(each for each in self.spaces if each.space != new.space))[:SPACES_KEPT])


_decoder: Final = msgspec.msgpack.Decoder(VectorRecord)


def digest(text: str) -> bytes:
    """A short hash that identifies a text of an agent."""
    return blake2b(text.encode("utf-8", "replace"), digest_size=_DIGEST_BYTES).digest()


def unpack_vectors(key: bytes, value: bytes) -> VectorRecord:
    """Decode an AGENT_VECTOR row; `records.pack` is the inverse. Raises DATA_DAMAGED."""
    record = decode(_decoder, key, value)
    for each in record.spaces:
        if len(each.data) != 2 * each.dimensions * len(each.digests):
            raise error("DATA_DAMAGED", reason=f"the vectors of {key.hex()} have the wrong length")
    return record
