"""Texts in several scripts for headers, and an independent decoder for their ASCII form."""

from email.header import decode_header, make_header
from typing import Final

TEXT: Final = "I\u2019d pay 100% in Zürich, Киев, 東京, دبي, दिल्ली 🙂"
WORD: Final = "Zürich東京"


def decoded(value: str) -> str:
    return str(make_header(decode_header(value)))
