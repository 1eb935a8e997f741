"""Finds files in base64, which is how A2A, MCP and the APIs of models put them into JSON.

The protocols use many names for the field, so the name does not matter: each quoted string that is
base64 counts, and each data URL.
"""

import binascii
import re
from collections.abc import Iterator
from typing import Final, NamedTuple

_QUOTED: Final = re.compile(
    rb'"(?![0-9a-z_-]*+")(?![0-9A-Z_-]*+")'  # ids and words in one case would only cost time
    rb"([\w+/\r\n-]{11,}+)={0,2}\s*+"
    rb'(?:"(?!\s*+:)|\Z)'  # not the name of a field. The limit of the search can cut the string
)
_IN_DATA_URL: Final = re.compile(rb";base64,([\w+/-]++)")
_TOKEN_BYTES_MAX: Final = 32
_FROM_URL_ALPHABET: Final = bytes.maketrans(b"-_", b"+/")


class Attachment(NamedTuple):
    """A decoded file, and the base64 that contained it."""

    data: bytes
    encoded: bytes


def attachments_in(text: bytes) -> Iterator[Attachment]:
    """The attachments in a text without the escapes of JSON."""
    for expression in (_QUOTED, _IN_DATA_URL):
        for found in expression.finditer(text):
            data = _decoded(found[1])
            if not _is_random_token(data):
                yield Attachment(data, found[1])


def _is_random_token(data: bytes) -> bool:
    """Whether the data is short, and not UTF-8. A list can have thousands of such ids."""
    return len(data) <= _TOKEN_BYTES_MAX and "\ufffd" in data.decode(errors="replace")


def _decoded(encoded: bytes) -> bytes:
    digits = encoded.translate(_FROM_URL_ALPHABET, b"\r\n")
    if len(digits) % 4 == 1:  # less than a byte is left of a string that was cut
        digits = digits[:-1]
    return binascii.a2b_base64(digits + b"==")
