"""Disks that can be slow or hang, below the store of a broker and the LMDB of a meta node.

A commit blocks its thread for the time of an fsync. If the process dies meanwhile, the whole commit
is lost or the whole commit is stored, as the seed decides. That both real stores are so atomic is
the subject of tests/storage and tests/meta/test_power_cut.py.
"""

from collections.abc import Callable
from typing import Any, Final, Self

from lmdb import Environment

from tests.cluster.whole.world import WORLD, Machine

FAST_FSYNC_S: Final = 0.0003
_POLL_S: Final = 0.1  # A waiting fsync notices within this time that the disk is well again.


class Disk:
    """The disk of one machine."""

    def __init__(self) -> None:
        self.fsync_s = FAST_FSYNC_S  # the mean; infinite if the disk hangs

    def commit(self, store: Callable[[], object], lose: Callable[[], object]) -> float:
        """Wait for an fsync, call `store`, and return the time. A crash may call `lose` instead."""
        thread, began_s = WORLD.thread, WORLD.now_s
        on_crash = WORLD.random.choice((store, lose))
        thread.process.resources[on_crash] = None
        factor = WORLD.random.uniform(0.8, 1.2)
        while (left_s := began_s + factor * self.fsync_s - WORLD.now_s) > 1e-9:
            thread.wait(min(left_s, _POLL_S))
        del thread.process.resources[on_crash]
        store()
        return WORLD.now_s - began_s


DISKS: Final[dict[Machine, Disk]] = {}


class _WriteTransaction:
    """A transaction of LMDB whose commit takes the time of the simulated disk."""

    def __init__(self, real: Any) -> None:
        self.real = real

    def __getattr__(self, name: str) -> Any:
        return getattr(self.real, name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        if kind is None:
            self.commit()
        else:
            self.real.abort()

    def commit(self) -> None:
        DISKS[WORLD.machine].commit(self.real.commit, self.real.abort)


class LmdbEnvironment:
    """A real environment of LMDB, which leaves the fsync to the simulated disk."""

    def __init__(self, path: str, **options: Any) -> None:
        self._real = Environment(path, **options | {"sync": False, "metasync": False})
        WORLD.thread.process.resources[self._real.close] = None

    def __getattr__(self, name: str) -> Any:
        return getattr(self._real, name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._real.close()

    def begin(self, *, write: bool = False) -> Any:
        return _WriteTransaction(self._real.begin(write=True)) if write else self._real.begin()

    def open_db(self, name: bytes, txn: _WriteTransaction | None = None, **options: Any) -> Any:
        return self._real.open_db(name, txn=txn.real if txn else None, **options)
