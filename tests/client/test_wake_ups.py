"""The threads of a client wake the event loops of each other: many consumers share one system call, and no call is lost."""

import asyncio
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from mq9.client.runtime.background import BackgroundThread, wake_on


class CountingLoop(asyncio.SelectorEventLoop):
    wake_ups = 0

    def call_soon_threadsafe[*Ts](
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Any = None
    ) -> asyncio.Handle:
        self.wake_ups += 1
        return super().call_soon_threadsafe(callback, *args, context=context)


def test_calls_for_a_busy_loop_share_one_wake_up() -> None:
    loop, called = CountingLoop(), list[int]()
    for first in (0, 50):
        for number in range(first, first + 50):
            wake_on(loop, partial(called.append, number))
        loop.call_soon(loop.stop)
        loop.run_forever()
    loop.close()
    assert (called, loop.wake_ups) == (list(range(100)), 2)


def test_exception_does_not_end_the_other_calls() -> None:
    loop, event = asyncio.SelectorEventLoop(), asyncio.Event()
    loop.set_exception_handler(lambda *_: None)
    wake_on(loop, list[int]().pop)
    wake_on(loop, event.set)
    assert loop.run_until_complete(asyncio.wait_for(event.wait(), 30))
    loop.close()


def test_no_call_is_lost_while_the_loop_runs() -> None:
    thread = BackgroundThread()
    try:
        for _ in range(200):
            events = [threading.Event() for _ in range(20)]
            for event in events:
                wake_on(thread.loop, event.set)
            assert all(event.wait(30) for event in events)
    finally:
        thread.stop()


def test_closed_loop_keeps_no_calls() -> None:
    loop, events = asyncio.SelectorEventLoop(), [threading.Event(), threading.Event()]
    wake_on(loop, events[0].set)
    loop.close()
    wake_on(loop, events[1].set)
    references = list(map(weakref.ref, events))
    events.clear()
    assert [reference() for reference in references] == [None, None]
