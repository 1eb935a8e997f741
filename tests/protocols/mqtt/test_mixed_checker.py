"""The checker of sessions in tests/mixed, with invented histories."""

import pytest

from tests.mixed.findings import LOST, REPEATED, WRONG, kinds
from tests.mixed.verdict import Kind
from tests.mixed.workloads.devices import check_session


@pytest.mark.parametrize(
    ("qos", "received", "expected"),
    [
        (1, [[1, 2, 1]], set()),
        (2, [[1, 2], [2]], set()),  # a restore repeats a message
        (1, [[1]], {LOST}),
        (2, [[1, 2, 1]], {REPEATED}),
        (2, [[2, 1]], {WRONG}),
    ],
)
def test_mqtt_session(qos: int, received: list[list[int]], expected: set[Kind]) -> None:
    assert kinds(check_session, "device", qos, [1, 2], received) == expected
