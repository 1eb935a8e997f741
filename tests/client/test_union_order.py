"""A replay gets the same member of a union, whichever types its worker has used earlier."""

from collections.abc import Callable
from typing import Any

import pytest
from pydantic import create_model

from mq9.client.durable.step_types import result_converter


@pytest.mark.parametrize("names", [("Approve", "Reject"), ("Result", "Result")])
@pytest.mark.parametrize(
    ("type_around", "value_around"),
    [
        pytest.param(lambda kind: kind, lambda value: value, id="alone"),
        pytest.param(lambda kind: list[kind], lambda value: [value], id="list"),
        pytest.param(lambda kind: dict[str, list[kind]], lambda value: {"a": [value]}, id="deep"),
    ],
)
def test_union_in_another_order_does_not_change_a_replay(
    names: tuple[str, str], type_around: Callable[[Any], Any], value_around: Callable[[Any], Any]
) -> None:
    approve, reject = (create_model(name, id=(int, ...)) for name in names)
    row = result_converter(type_around(reject | approve)).stored(value_around(reject(id=1))).value

    # No cache knows new classes, so they stand for those of another process.
    approve, reject = (create_model(name, id=(int, ...)) for name in names)
    result_converter(type_around(approve | reject)).stored(value_around(approve(id=2)))

    replayed = result_converter(type_around(reject | approve)).read(row, {})
    assert replayed == value_around(reject(id=1))
