"""The only way for a test to let real time pass. tests/tidy/test_tests.py refuses all others.

A sleep that waits for something is too short on a busy machine, and too long on all others. So a
test waits for an event, or moves a test clock. Real time may pass only where more of it does no
harm: between two polls, as simulated work or latency, or until a limit of a real process expires.
"""

import asyncio
import time


def block_for(seconds: float) -> None:
    """Block this thread, also if it runs an event loop."""
    time.sleep(seconds)


async def pause_for(seconds: float) -> None:
    """The form of `block_for` that lets the event loop continue."""
    await asyncio.sleep(seconds)
