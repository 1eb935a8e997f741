"""Computes the digests of one run's inputs, without hashing the same beginning again. No I/O.

An agent passes its whole history to each step, and the history only grows at its end. Hashing it
in each turn would take most of a replay's time. Comparing bytes is many times faster, so a long
input continues from the state of SHA-256 after the blocks that it shares with an earlier one.
"""

import hashlib
from collections.abc import Callable
from typing import Final, NamedTuple

from mq9.common.config.bounds import internal_bound

DIGITS: Final = 16
_BLOCK_BYTES: Final = internal_bound("client.input_digests.block_bytes", 16 * 1024)
# A history has two entries: one for the whole input, and one for its argument.
_INPUTS_MAX: Final = internal_bound("client.input_digests.inputs", 4)
_KEPT_BYTES_MAX: Final = 8 * 1024 * 1024  # of one input; no model has a longer context


class _Hashed(NamedTuple):
    """`states[n]` is the state after the first n blocks of `json`."""

    json: bytes
    states: list[hashlib._Hash]


class InputDigests:
    """`secret` is empty unless the task is sealed."""

    def __init__(
        self, secret: str, sha256: Callable[[bytes], hashlib._Hash] = hashlib.sha256
    ) -> None:
        self.secret = secret
        self._sha256 = sha256
        # By prefix and first block, the least recently used first.
        self._recent: dict[tuple[bytes, bytes], _Hashed] = {}

    def of(self, json: bytes, prefix: bytes = b"") -> str:
        """Return the same as `digest(secret, prefix + json)`."""
        start = self.secret.encode() + prefix
        if not _BLOCK_BYTES < len(json) <= _KEPT_BYTES_MAX:
            return self._sha256(start + json).hexdigest()[:DIGITS]

        key = prefix, json[:_BLOCK_BYTES]
        earlier = self._recent.pop(key, None)
        states = _shared_states(earlier, json) if earlier else [self._sha256(start)]
        state = states[-1].copy()
        for offset in range((len(states) - 1) * _BLOCK_BYTES, len(json), _BLOCK_BYTES):
            block = json[offset : offset + _BLOCK_BYTES]
            state.update(block)
            if len(block) == _BLOCK_BYTES:
                states.append(state.copy())

        self._recent[key] = _Hashed(json, states)
        if len(self._recent) > _INPUTS_MAX:
            del self._recent[next(iter(self._recent))]
        return state.hexdigest()[:DIGITS]


def _shared_states(earlier: _Hashed, json: bytes) -> list[hashlib._Hash]:
    """Return the states up to the first block in which the two inputs differ."""
    view = memoryview(earlier.json)
    for number in range(len(earlier.states) - 1):
        offset = number * _BLOCK_BYTES
        if not json.startswith(view[offset : offset + _BLOCK_BYTES], offset):
            return earlier.states[: number + 1]
    return earlier.states
