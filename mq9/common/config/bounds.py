"""Internal bounds: the sizes of pages, scans, batches, caches, windows and chunks.

A limit is a promise to users, who notice it when they exceed it. An internal bound only divides
work, and must never change a result. Tests have little data, so they would rarely cross one. With
a seed in the environment, each internal bound therefore gets a tiny value, which is the same in all
processes. The value is chosen once, when its module is imported, so its use costs nothing.

The name of a bound begins with `reply.` if it can shorten a single reply. A reader that continues
to the end must still get the same result. This includes a few documented limits that such a reader
must never notice, such as the bytes of a FETCH reply and the unacknowledged messages of a group.
"""

import os
import re
from typing import Final

# These are no settings, so they lack the prefix MQ9_, which tests remove for child processes.
SEED_VARIABLE: Final = "TEST_MQ9_BOUNDS_SEED"
# A regular expression: the bounds whose names begin with a match keep their usual values.
KEPT_VARIABLE: Final = "TEST_MQ9_BOUNDS_KEPT"

_SEED: Final = os.environ.get(SEED_VARIABLE, "")
_KEPT: Final = os.environ.get(KEPT_VARIABLE, "")
_FACTORS: Final = (1, 2, 3, 5)

shrunk: Final[dict[str, int]] = {}  # The tiny values of this process, for the report of a test.


def internal_bound(name: str, usual: int, *, least: int = 1) -> int:
    """Return `usual`, or a small multiple of `least` in a test with a seed.

    `name` must be unique. It selects the multiple, so a new bound changes no other one.
    """
    if not _SEED or (_KEPT and re.match(_KEPT, name)):
        return usual
    from random import Random  # noqa: PLC0415  # Only tests pay for this import.

    shrunk[name] = min(usual, least * Random(f"{_SEED} {name}").choice(_FACTORS))
    return shrunk[name]
