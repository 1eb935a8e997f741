"""The header that says who gets a returned dead letter: `mq9-returned: ID~GROUP`.

`ID` is the id of the first original. `GROUP` is the name of a consumer group in percent-encoding.
The separator matters: `read_messages` (broker_node/base/loops.py) leaves each message with a `~` in
its headers to the code that applies this header.
See docs/design/redrive.md.
"""

from typing import Final
from urllib.parse import quote

from mq9.protocol.headers import value, with_lines, without

HEADER: Final = "mq9-returned"
# Only a broker writes the header, in this spelling. Testing for it spares most messages a call.
MARK: Final = b"\r\nmq9-returned: "
EVERYBODY: Final = b"*"  # The audience of a message without the header.
# In a dead letter: the group that has given it up, and the `ID` if it has returned before.
LETTER_GROUP: Final = "mq9-dead-letter-group"
LETTER_FIRST_ID: Final = "mq9-dead-letter-first-id"


def encoded(group: str) -> bytes:
    """Return the name of a group as headers have it."""
    return quote(group, safe="").encode()


def marked(block: bytes, first_id: int, audience: bytes) -> bytes:
    """Return the header block of a returned message. `audience` is `encoded`, or EVERYBODY."""
    if audience == EVERYBODY:
        return unmarked(block)
    return with_lines(unmarked(block), b"mq9-returned: %d~%b\r\n" % (first_id, audience))


def unmarked(block: bytes) -> bytes:
    """Return the header block as a recipient gets it."""
    return without(block, HEADER) if MARK in block else block


def first_id_in(block: bytes) -> int:
    """Return the id of the first original of a returned message, or 0 for any other message."""
    return _parse(block)[0]


def is_for_group(block: bytes, group: str) -> bool:
    """Return whether this consumer group gets the message."""
    first_id, audience = _parse(block)
    return not first_id or audience == encoded(group)


def is_for_one_group(block: bytes) -> bool:
    """Return whether readers without a group must pass the message."""
    return MARK in block and first_id_in(block) != 0


def letter_lines(group: bytes | None, first_id: int) -> bytes:
    """Return the header lines with which a dead letter finds its way back to an `encoded` group."""
    lines = b"" if group is None else b"%b: %b\r\n" % (LETTER_GROUP.encode(), group)
    return lines + (b"%b: %d\r\n" % (LETTER_FIRST_ID.encode(), first_id) if first_id else b"")


def _parse(block: bytes) -> tuple[int, bytes]:
    """Return the first id and the audience. The id is 0 if the message has not returned."""
    if MARK not in block:
        return 0, b""
    number, separator, audience = value(block, HEADER).partition(b"~")
    # Earlier releases have stored any value that a sender gave this header.
    is_valid = separator and number.isdigit() and len(number) <= len(str(1 << 63))
    return (int(number), audience) if is_valid else (0, b"")
