"""Coroutines over the callbacks of the broker. They need no event loop, and continue at once if a result is there."""

from __future__ import annotations

import logging
import types
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any

from broker_node.protocols.amqp.errors import AmqpError
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.amqp")

Start = Callable[[Callable[..., None]], object]  # begins something, and gets the function for its result


@types.coroutine
def gather(starts: list[Start]) -> Generator[list[Callable[[], None]], None, list[Any]]:
    """Begin all, and return their results, which can be errors."""
    results: dict[int, object] = {}
    waiting: list[Callable[[], None]] = []

    def done(index: int, result: object = None, *_: object) -> None:
        results[index] = result
        if waiting and len(results) == len(starts):
            waiting.pop()()

    for index, start in enumerate(starts):
        start(partial(done, index))
    if len(results) < len(starts):
        yield waiting
    return [results.pop(index) for index in range(len(starts))]


async def wait(start: Callable[..., object], *args: object) -> Any:
    """Call a function whose last parameter is `done`. Raises the result if it is an error."""
    results = await gather([partial(start, *args)])
    if isinstance(results[0], Exception):
        raise results.pop()
    return results[0]


def spawn(work: Coroutine[Any, None, object], done: Callable[[Any], object]) -> None:
    """Run a coroutine. `done` gets its result or its error."""
    try:
        work.send(None).append(partial(spawn, work, done))
    except StopIteration as end:
        result = end.value
    except (Mq9Error, AmqpError) as failure:
        result = failure.with_traceback(None)
    except Exception:  # a bug must not leave a client without a reply
        log.exception("a bug in the routing of AMQP")
        result = error("INTERNAL")
    else:
        return
    done(result)
