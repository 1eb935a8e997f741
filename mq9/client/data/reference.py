"""The reference that stands for a large payload or result, and the checks of its parts: no IO.
docs/build/web.md is the manual.

The content is an *object* in the store of the mailbox. The message or the result contains only this
JSON:

    {"$object": {"id": ..., "mailbox": ..., "size": ..., "parts": ..., "sha256": ...}}

A value of a program can look the same. So only the header `mq9-object`, or `result_object` of a
task, makes it a reference.
"""

import hashlib
import re
from typing import Annotated, Final

import msgspec

from mq9.errors import Mq9Error, error, from_reply

OBJECT: Final = "mq9-object"  # The header of a message whose payload is a reference.
# This marks a part that an accepted task needs, so it may use the overdraft of a limit.
FOR_TASK: Final = "mq9-for-task"
FILES: Final = "mq9-files"  # The header of a value with files; see files.py.
BYTES: Final = "bytes"  # The type of a result that is a file.
KEY_BYTES: Final = 32

_match_id: Final = re.compile(r"[0-9a-f]{32}").fullmatch


class Reference(msgspec.Struct, frozen=True, omit_defaults=True):
    """A reference to an object.

    `size` and `sha256` describe the plain content.

    Only a result has a `type`, and only sealed content has a `key`.
    """

    id: str
    mailbox: str
    size: Annotated[int, msgspec.Meta(ge=0)]
    parts: Annotated[int, msgspec.Meta(ge=1)]
    sha256: str
    type: str = ""
    key: bytes = b""
    name: str = ""
    media_type: str = ""

    def __repr__(self) -> str:
        return f"Reference({self.size} bytes)"  # The id and the key are secrets.

    @property
    def header(self) -> str:
        """The value of `mq9-object`."""
        return f"{self.id} {self.parts}"

    def encoded(self) -> bytes:
        """Return the JSON for a payload or a result."""
        return msgspec.json.encode(_Payload(self))


class _Payload(msgspec.Struct):
    reference: Reference = msgspec.field(name="$object")


def read_reference(payload: bytes) -> Reference:
    """The inverse of `Reference.encoded`. Raises DATA_DAMAGED."""
    try:
        reference = msgspec.json.decode(payload, type=_Payload).reference
    except ValueError, RecursionError:
        reference = None
    if reference is None or not _match_id(reference.id) or len(reference.key) not in (0, KEY_BYTES):
        raise error("DATA_DAMAGED", reason="the reference to the content is invalid")
    return reference


def is_one_reference(payload: bytes) -> bool:
    """Whether a value with files is only one file.

    Readers treat it as a payload with `mq9-object`.
    """
    try:
        read_reference(payload)
    except Mq9Error:
        return False
    return len(msgspec.json.decode(payload)) == 1


def too_large(reason: str) -> Mq9Error:
    """PAYLOAD_TOO_LARGE with a text that says what to do."""
    return from_reply("PAYLOAD_TOO_LARGE", f"payload too large: {reason}")


def encrypt_part(key: bytes, number: int, content: bytes) -> bytes:
    """Return a part as the broker gets it.

    Each object has its own key, so the number of the part is a safe nonce.
    """
    if not key:
        return content
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415  # optional

    return AESGCM(key).encrypt(number.to_bytes(12), content, None)


def _decrypt_part(key: bytes, number: int, part: bytes) -> bytes:
    from cryptography.exceptions import InvalidTag  # noqa: PLC0415  # an optional library
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM  # noqa: PLC0415

    try:
        return AESGCM(key).decrypt(number.to_bytes(12), part, None)
    except InvalidTag:
        raise error("DATA_DAMAGED", reason=f"part {number} of the content is altered") from None


class PartChecker:
    """Turns the parts of one object, in their order, into its content.

    `count` is the number of the next part.
    """

    def __init__(self, reference: Reference) -> None:
        self.count = 0
        self._reference = reference
        self._size = 0
        self._hash = hashlib.sha256()

    def add(self, part: bytes) -> bytes:
        """Return the content of the next part.

        Raises DATA_DAMAGED; so the last part is returned only if everything is right.
        """
        reference = self._reference
        content = _decrypt_part(reference.key, self.count, part) if reference.key else part
        self._size += len(content)
        self._hash.update(content)
        is_last = self.count + 1 == reference.parts
        if self._size > reference.size or (is_last and self._size < reference.size):
            raise error(
                "DATA_DAMAGED",
                reason=f"the content does not have the {reference.size} bytes of its reference",
            )
        if is_last and self._hash.hexdigest() != reference.sha256:
            raise error(
                "DATA_DAMAGED", reason="the content does not have the SHA-256 of its reference"
            )
        self.count += 1
        return content
