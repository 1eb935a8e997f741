"""Lets a long time pass quickly. `advance` runs several ticks of each broker for each second."""

from mq9.testing.clock import ManualLoop


def leap(loop: ManualLoop, seconds: float, steps: int = 50) -> None:
    """Move the clock in steps. Timers run late, at the end of their step."""
    loop.run()
    for _ in range(steps):
        loop.clock.advance(seconds / steps)
        loop.run()
