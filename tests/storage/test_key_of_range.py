"""A corrupt key of an acknowledged range is reported as corruption."""

import pytest

from broker_node.storage.layout import TIERS, acked_key, unpack_acked_key
from mq9.errors import StorageError


def test_unknown_priority_in_a_key_is_corruption() -> None:
    """The broker ignores corrupt rows when it starts, and an IndexError would end it."""
    assert unpack_acked_key(acked_key(1, 2, TIERS - 1, 3)) == (1, 2, TIERS - 1, 3)
    with pytest.raises(StorageError, match="a priority that does not exist"):
        unpack_acked_key(acked_key(1, 2, TIERS, 3))
