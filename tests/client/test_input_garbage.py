"""Converting the input of a function leaves nothing for the garbage collector."""

import sys

import pytest

from mq9.client.data.message import Message, Priority
from mq9.client.tasks.inputs import converter


@pytest.mark.parametrize(
    ("kind", "payload", "expected"),
    [(int, b"7", 7), (float, b"1.5", 1.5), (bool, b"true", True), (int | None, b"7", 7)],
)
def test_text_read_as_json_leaves_no_reference_cycle(kind, payload, expected):
    convert, message = converter(kind), Message(1, payload, Priority.NORMAL, 0)
    references = sys.getrefcount(message)
    value = convert(message)
    references_after = sys.getrefcount(message)
    assert (value, references_after) == (expected, references)
