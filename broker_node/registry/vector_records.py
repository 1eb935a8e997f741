"""The stored vectors of an agent: half precision, with a digest of the text of each vector.

The digests show which vectors are still valid: after a restart all of them, after a change of the
agent those of the unchanged texts. The record contains the vectors of the current model and of one
other model. If a failed model works again, the registry therefore embeds nothing twice. In a large
registry, the record also has the terms of the card, so that a load need not read the card.
"""

import logging
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec
import numpy as np

from broker_node.registry.embedding import Vectors
from broker_node.registry.records import decode
from broker_node.storage.interface import Store, Table
from mq9.errors import StorageError, error

log = logging.getLogger("mq9.registry")

SPACES_KEPT: Final = 2
# a row stays small enough for replication; all vectors of the default model fit
SPACE_BYTES_MAX: Final = 1024 * 1024
_DIGEST_BYTES: Final = 8  # enough to distinguish the texts of one agent


class SpaceVectors(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The vectors of one vector space: little-endian half precision, row after row."""

    space: str
    dimensions: int
    digests: tuple[bytes, ...]
    data: bytes

    @classmethod
    def of(cls, space: str, digests: tuple[bytes, ...], vectors: Vectors) -> SpaceVectors:
        """Return the first vectors, as far as they fit.

        The others are embedded again after a restart.
        """
        count = min(len(vectors), SPACE_BYTES_MAX // (2 * vectors.shape[1]))
        return cls(
            space, vectors.shape[1], digests[:count], vectors[:count].astype("<f2").tobytes()
        )

    def vectors(self) -> Vectors:
        """Return the rows as float32."""
        return vectors_of([self])


class Terms(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The analysed words of a card for each field of the keyword index, separated by spaces."""

    text: str
    name: str
    details: str
    prefix: str


class StoredTerms(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What makes the rest of the record usable without the card."""

    terms: Terms
    checksum: int  # of the card: see `checksum_of`
    analysis: int  # see card_terms.ANALYSIS
    has_all_vectors: bool  # the first space has exactly the vectors of this card


class VectorRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """All stored vectors of an agent, the newest space first."""

    spaces: tuple[SpaceVectors, ...]
    terms: StoredTerms | None = None

    def in_space(self, model_id: str) -> SpaceVectors | None:
        """Return the vectors of a model, with any number of dimensions."""
        return next(
            (each for each in self.spaces if each.space.rpartition("/")[0] == model_id), None
        )

    def with_space(self, new: SpaceVectors) -> VectorRecord:
        """Return this record with `new` as its first space, and without the oldest spaces and the
        terms.
        """
        return VectorRecord(
            (new, *(each for each in self.spaces if each.space != new.space))[:SPACES_KEPT]
        )


_decoder: Final = msgspec.msgpack.Decoder(VectorRecord)


def vectors_of(parts: Sequence[SpaceVectors]) -> Vectors:
    """Return the rows of some agents in the same space, as float32."""
    data = b"".join([each.data for each in parts])
    return np.frombuffer(data, "<f2").astype(np.float32).reshape(-1, parts[0].dimensions)


def digest(text: str) -> bytes:
    """Return a short hash that identifies a text of an agent."""
    return blake2b(text.encode("utf-8", "replace"), digest_size=_DIGEST_BYTES).digest()


def read_vectors(store: Store, key: bytes) -> VectorRecord:
    """Return the record of an agent; empty if it is missing or corrupt."""
    row = store.get(Table.AGENT_VECTOR, key)
    if row is not None:
        try:
            return unpack_vectors(key, row)
        except StorageError as failure:
            log.warning("an agent is embedded again: %s", failure)
    return VectorRecord(())


def unpack_vectors(key: bytes, value: bytes) -> VectorRecord:
    """Decode an AGENT_VECTOR row; `records.pack` is the inverse. Raises DATA_DAMAGED."""
    record = decode(_decoder, key, value)
    for each in record.spaces:
        if len(each.data) != 2 * each.dimensions * len(each.digests):
            raise error("DATA_DAMAGED", reason=f"the vectors of {key.hex()} have the wrong length")
        if not each.space.endswith(f"/{each.dimensions}"):
            raise error("DATA_DAMAGED", reason=f"the vectors of {key.hex()} do not fit their space")
    if record.terms is not None and record.terms.has_all_vectors and not record.spaces:
        raise error("DATA_DAMAGED", reason=f"the vectors of {key.hex()} are missing")
    return record
