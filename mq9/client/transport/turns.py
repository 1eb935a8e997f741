"""Limits how many connections of a program begin at the same time.

A program can start thousands of agents together. It would open all sockets first, and then answer no server in time.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakKeyDictionary

AT_ONCE: Final = 32  # their handshakes take a twentieth of a second of processor time; servers wait for 2 s

_turns: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, asyncio.Semaphore]] = WeakKeyDictionary()


def connecting() -> asyncio.Semaphore:
    """Hold this while a connection begins."""
    return _turns.setdefault(asyncio.get_running_loop(), asyncio.Semaphore(AT_ONCE))
