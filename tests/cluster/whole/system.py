"""Puts the simulation in the place of the operating system, for the rest of this process.

This replaces functions of the standard library, of grpcio and of lmdb, and no code of mq9. So the
product needs no seams, and new code cannot bypass the simulation by reading another clock or by
starting another thread. Call `install` before mq9 is imported, which keeps some of these functions.
"""

import asyncio
import fcntl
import os
import queue
import random
import socket
import sys
import threading
import time
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any, Final
from weakref import ref

import anyio
import grpc
import lmdb

from tests.cluster.whole import rpc, threads
from tests.cluster.whole.disks import LmdbEnvironment
from tests.cluster.whole.loop import Loop
from tests.cluster.whole.network import Address
from tests.cluster.whole.sockets import LISTENERS, Listener
from tests.cluster.whole.world import WORLD

_CPU_CLOCK: Final = -1  # Computing takes no time, so this clock stands still.
_BLOCK_BYTES: Final = 4096
_BLOCKS: Final = 1 << 28  # of each disk, which stays empty
_NUMBERED_PACKAGES: Final = ("broker_node", "meta_service", "mq9", "anyio", "concurrent")
_entropy: Final = random.Random(0)
_real_dup: Final = os.dup


def install() -> None:
    assert "mq9" not in sys.modules, "mq9 would keep the real clock"
    anyio.run(anyio.lowlevel.checkpoint)  # This imports its backend, which needs real threads.
    _replace_clocks()
    _replace(threading, Thread=threads.Thread, _allocate_lock=threads.Waiter)
    _replace(queue, SimpleQueue=threads.SimpleQueue)
    _replace(asyncio.events, new_event_loop=Loop, set_event_loop=lambda _: None)
    sys.set_asyncgen_hooks(finalizer=_close_generator)
    _replace(socket, create_server=_create_server, socket=_Socket)
    _replace(grpc, insecure_channel=rpc.BlockingChannel)
    _replace(grpc.aio, insecure_channel=rpc.AsyncChannel, server=rpc.Server)
    _replace(lmdb, Environment=LmdbEnvironment)
    _replace(fcntl, flock=lambda *_: None)  # A killed process would keep its locks.
    _replace(os, dup=_dup, statvfs=_statvfs, fsync=lambda _: None, urandom=_entropy.randbytes)
    _replace(random, _urandom=_entropy.randbytes)


def seed_all(seed: int) -> None:
    """Seed each source of randomness, each with another value."""
    WORLD.random.seed(f"timing {seed}")
    _entropy.seed(f"entropy {seed}")
    random.seed(f"random {seed}")


def hide_addresses() -> None:
    """Number the objects that Python would hash by their address. Call it after all imports.

    The address differs between processes, and with it the order of a set of such objects.
    """
    numbers: dict[int, int] = {}
    kept: list[object] = []  # A new object must not inherit the number of its address.

    def number_of(instance: object) -> int:
        address = id(instance)
        number = numbers.get(address)
        if number is None:
            number = numbers[address] = len(kept)
            is_weak = hasattr(instance, "__weakref__")  # Then the product may rely on its end.
            kept.append(ref(instance, lambda _: numbers.pop(address)) if is_weak else instance)
        return number

    kinds = [object]
    while kinds:
        kind = kinds.pop()
        kinds += type.__subclasses__(kind)
        is_ours = str(kind.__module__).startswith(_NUMBERED_PACKAGES)
        if is_ours and kind.__hash__ is object.__hash__:
            with suppress(TypeError):  # Some types that are written in C look like those in Python.
                kind.__hash__ = number_of


def _replace(module: object, **replacements: object) -> None:
    vars(module).update(replacements)


def _replace_clocks() -> None:
    def monotonic_s() -> float:
        return WORLD.now_s + WORLD.machine.uptime_s

    def calendar_s() -> float:
        return WORLD.machine.calendar_s()

    def sleep(seconds: float) -> None:
        WORLD.thread.wait(seconds)

    _replace(
        time,
        monotonic=monotonic_s,
        perf_counter=monotonic_s,
        clock_gettime=lambda clock: 0.0 if clock == _CPU_CLOCK else monotonic_s(),
        time=calendar_s,
        time_ns=lambda: int(calendar_s() * 1e9),
        process_time=lambda: 0.0,
        thread_time=lambda: 0.0,
        pthread_getcpuclockid=lambda _: _CPU_CLOCK,
        sleep=sleep,
    )
    # PySyncObj would read the clock through ctypes.
    import pysyncobj.monotonic  # noqa: PLC0415  # It must see the replacements above.
    import pysyncobj.syncobj  # noqa: PLC0415  # as above

    _replace(sys.modules["pysyncobj.monotonic"], monotonic=monotonic_s)
    _replace(pysyncobj.syncobj, monotonicTime=monotonic_s)


def _close_generator(generator: AsyncGenerator[Any, Any]) -> None:
    """Close an abandoned generator, as asyncio does."""
    if (loop := asyncio._get_running_loop()) is not None:
        loop.create_task(generator.aclose())


def _create_server(address: Address, **_: object) -> Listener:
    listener = Listener(address)
    listener.listen()
    return listener


class _Socket:
    """Refuses real sockets, so that no packet leaves the simulation."""

    def __new__(cls, *_: object, fileno: int = -1) -> Any:
        if fileno not in LISTENERS:
            raise OSError("a simulation has no real sockets")
        return LISTENERS[fileno]


def _dup(descriptor: int) -> int:
    return descriptor if descriptor in LISTENERS else _real_dup(descriptor)


def _statvfs(_: object) -> os.statvfs_result:
    return os.statvfs_result((_BLOCK_BYTES,) * 2 + (_BLOCKS,) * 6 + (0, 255))
