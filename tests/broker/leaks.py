"""Asserts that the idle check of tests/support/idle.py reports a leak."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.idle import IDLE


@contextmanager
def found(leak: str) -> Iterator[None]:
    """The block fails because of this leak, without the time for a busy machine."""
    limit_s, IDLE.limit_s = IDLE.limit_s, 0.0
    try:
        with pytest.raises(AssertionError, match=re.escape(leak)):
            yield
    finally:
        IDLE.limit_s = limit_s
