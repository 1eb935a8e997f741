"""The brokers in lockstep complete each kind of operation."""

import asyncio

import pytest

from bench.lockstep import WORKLOADS, measure


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "operations", "requests"),
    [("send", 4000, 1), ("window-10", 100, 4), ("tasks", 200, 3)],
)
def test_two_of_three_requests_are_forwarded(name: str, operations: int, requests: int) -> None:
    counts = asyncio.run(measure(WORKLOADS[name]._replace(operations=operations), 3, 256))
    assert counts["forwarded"] == pytest.approx(requests * 2 / 3, rel=0.3)
    assert counts["rows"] > 3
