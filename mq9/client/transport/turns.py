"""Limits how many connections of a program begin at the same time.

A program can start thousands of agents together. It would open all sockets first, and then answer no server in time.
"""

from __future__ import annotations

import asyncio
from typing import Final
from weakref import WeakValueDictionary

AT_ONCE: Final = 32  # their handshakes take a twentieth of a second of processor time; servers wait for 2 s

_turns: Final[WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Semaphore]] = WeakValueDictionary()


def connecting(url: str = "") -> asyncio.Semaphore:
    """Hold this while a connection begins. Each `url` has its own turns, so that a dead address delays no other one."""
    return _turns.setdefault((asyncio.get_running_loop(), url), asyncio.Semaphore(AT_ONCE))
