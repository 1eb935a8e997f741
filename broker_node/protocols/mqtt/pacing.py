"""Divides the work for many filters or sessions into slices, and spaces repeated attempts.

A client can have thousands of filters. Processing them at once would block the event loop, so
callers take one portion in each step, and other accounts run in between.
"""

from collections.abc import Callable, Iterable, Iterator
from typing import Final

from broker_node.core import StepQueue
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import MQTT_RETRY_S

_PORTION_LEVELS: Final = 600  # of the filters of one step: about 3 ms
_FILTER_LEVELS: Final = 3  # what a filter costs besides its levels
_PAUSE_FACTOR_MAX: Final = 8


def longer(pause_s: float, first_s: float = MQTT_RETRY_S) -> float:
    """Return the pause before the next attempt. `pause_s` is the previous pause, or 0."""
    return next_pause(pause_s, first_s, _PAUSE_FACTOR_MAX * first_s)


def portions[T](items: Iterable[T], pattern_of: Callable[[T], str] = str) -> Iterator[list[T]]:
    """Yield filters in lists that need one step each. No list is empty."""
    portion = []
    levels = 0
    for item in items:
        portion.append(item)
        levels += _FILTER_LEVELS + pattern_of(item).count("/") + 1
        if levels >= _PORTION_LEVELS:
            yield portion
            portion = []
            levels = 0
    if portion:
        yield portion


class MqttSteps(StepQueue):
    """The steps of all sessions of a broker."""

    def each[T](
        self,
        account: str,
        parts: Iterator[list[T]],
        act: Callable[[T], None],
        then: Callable[[], None],
    ) -> None:
        """Call `act` for each item of `parts`, and finally `then`. The first part runs at once."""

        def steps() -> Iterator[int]:
            for number, part in enumerate(parts):
                if number:
                    yield number
                for item in part:
                    act(item)
            then()

        self.run_all(account, steps())
