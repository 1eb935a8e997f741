"""The fast functions for records create the same bytes as the general ones, and errors contain no addresses."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from broker_node.base.loops import pack_plain_message
from broker_node.storage.layout import mailbox_key, message_key
from broker_node.storage.records import (
    LONG_HEADER,
    label,
    message_size,
    pack_message,
    unpack_message,
    unpack_metadata,
    verified_payload,
    with_checksum,
)
from mq9.errors import StorageError
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

BYTES = st.binary(max_size=40)


@pytest.mark.slow
@given(st.integers(0, 1 << 60), BYTES, BYTES, BYTES, BYTES)
def test_plain_message_has_same_record(
    create_ms: int, header: bytes, reply: bytes, payload: bytes, key: bytes
) -> None:
    message = StoredMessage(create_ms, 0, header, b"", b"", reply, payload)
    record = pack_plain_message(key, create_ms, header, reply, payload)
    assert record == pack_message(key, message)
    assert unpack_message(key, record) == message
    assert len(record) == message_size(message)


@pytest.mark.parametrize("size", [LONG_HEADER - 1, LONG_HEADER, LONG_HEADER + 1, 300_000])
def test_long_header_is_read_whole(size: int) -> None:
    key, message = (
        message_key(1, NORMAL, 1),
        StoredMessage(7, 0, b"h" * size, b"key", b"tags", b"reply", b"payload"),
    )
    record = pack_message(key, message)
    assert (unpack_message(key, record), unpack_metadata(key, record).header) == (
        message,
        message.header,
    )
    assert len(record) == message_size(message)


def test_error_for_a_corrupt_record_has_no_address() -> None:
    """Logs contain these errors, and the key of a mailbox contains its address."""
    key = mailbox_key(b"private")
    for corrupt in (b"", with_checksum(key, b"x")[:-1], b"\x09" + with_checksum(key, b"x")[1:]):
        with pytest.raises(StorageError, match=label(key)) as failure:
            verified_payload(key, corrupt)
        assert b"private".hex() not in failure.value.text
