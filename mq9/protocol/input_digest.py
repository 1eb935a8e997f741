"""The digest of a task's input, which tells a repeated submit from a reused msg_id. No IO.

It depends on the value, and not on how a client has written it. Brokers store these digests, and
all clients compute them, so their form must never change. docs/design/tasks.md#input-digests is the
specification, and sdk/conformance/vectors/inputs.json has test vectors.
"""

import re
from contextlib import suppress
from decimal import Decimal
from hashlib import sha256
from typing import Any, Final

import msgspec

from mq9.common.files.json_depth import shallow

DIGEST_HEADER: Final = "mq9-input-digest"
USE_EXISTING_HEADER: Final = "mq9-use-existing"
DIGEST_BYTES: Final = 16  # So much of a digest is sent and stored.
DIGESTS_MAX: Final = 8  # A sealed task has one for each key of its caller.

_JSON_PREFIX: Final = b"json\0"  # The number 7 differs from the text "7".
_EXPONENT_DIGITS_MAX: Final = 2  # A number with a longer exponent would become a very long text.
_is_sha256: Final = re.compile(r"[0-9a-f]{64}").fullmatch
_is_digest: Final = re.compile(rb"[0-9a-f]{%d}" % (2 * DIGEST_BYTES)).fullmatch


def input_digest(payload: bytes, kind: str = "", *, has_references: bool = False) -> bytes:
    """Return the SHA-256 that stands for the value of a payload.

    `kind` is its mq9-type. `has_references` says that it has the header mq9-object or mq9-files.
    """
    is_json = kind == "json" or (kind != "text" and payload[:1] in (b"{", b"["))
    if is_json:
        with suppress(ValueError, RecursionError):  # Readers take invalid JSON as text too.
            return _digest_of_value(_decode(shallow(payload)), has_references=has_references)
    return sha256(payload).digest()


def read_digests(text: bytes) -> bytes:
    """Return the joined digests in the value of mq9-input-digest. Raises ValueError."""
    listed = text.split(b",") if text else []
    if len(listed) > DIGESTS_MAX or not all(map(_is_digest, listed)):
        raise ValueError(
            f"needs up to {DIGESTS_MAX} times {2 * DIGEST_BYTES} digits from 0-9 and a-f, "
            "with commas between them"
        )
    return bytes.fromhex(b"".join(listed).decode())


def are_different(first: bytes, second: bytes) -> bool:
    """Whether two results of `read_digests` have no digest in common. An empty one fits all."""
    return bool(first and second) and _split(first).isdisjoint(_split(second))


def _split(digests: bytes) -> set[bytes]:
    return {digests[at : at + DIGEST_BYTES] for at in range(0, len(digests), DIGEST_BYTES)}


def _digest_of_value(value: Any, *, has_references: bool) -> bytes:
    # A text, a small file and a stored file with the same content are the same input.
    if isinstance(value, str):
        return sha256(value.encode()).digest()
    if has_references:
        if content := _content_of(value):
            return bytes.fromhex(content)
        value = _with_contents(value)
    return sha256(_JSON_PREFIX + _encode(value)).digest()


def _content_of(value: Any) -> str:
    """Return the SHA-256 of the file to which a value refers; empty if it is no reference."""
    reference = value.get("$object") if isinstance(value, dict) and len(value) == 1 else None
    content = reference.get("sha256") if isinstance(reference, dict) else None
    return content if isinstance(content, str) and _is_sha256(content) else ""


def _with_contents(value: Any) -> Any:
    """Replace each reference by the hash of its content, because each upload has another id."""
    if content := _content_of(value):
        return {"$object": content}
    if isinstance(value, dict):
        return {name: _with_contents(item) for name, item in value.items()}
    return list(map(_with_contents, value)) if isinstance(value, list) else value


def _plain_number(text: str) -> msgspec.Raw:
    """Return a number without an exponent and without final zeros, but with all its digits."""
    _, _, exponent = text.lower().partition("e")
    if len(exponent.lstrip("+-0")) > _EXPONENT_DIGITS_MAX:
        return msgspec.Raw(text)
    if exponent:
        text = format(Decimal(text), "f")
    if "." in text:
        text = text.rstrip("0").removesuffix(".")
    return msgspec.Raw("0" if text == "-0" else text)


_decode: Final = msgspec.json.Decoder(float_hook=_plain_number).decode
_encode: Final = msgspec.json.Encoder(order="sorted").encode
