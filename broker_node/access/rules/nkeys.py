"""nkeys: the Ed25519 keys of NATS users.

A public user key is the text `U...`: a prefix byte, 32 bytes of key and a CRC-16, in base32. The
client proves that it has the private key: it signs the nonce that the server sent in INFO.
"""

import base64
import binascii
from typing import Final

import msgspec

from mq9.common.files.json_depth import shallow


class _Claims(msgspec.Struct):
    sub: str


_USER_PREFIX: Final = 20 << 3  # the first character in base32 is U
_KEY_CHARS: Final = 56
_SIGNATURE_CHARS: Final = 86  # without padding


def public_key(nkey: str) -> bytes | None:
    """The 32 bytes of a public user key, or None if the text is not one."""
    if len(nkey) != _KEY_CHARS:
        return None
    try:
        data = base64.b32decode(nkey)
    except ValueError:
        return None
    is_valid = data[0] == _USER_PREFIX and binascii.crc_hqx(data[:-2], 0) == int.from_bytes(
        data[-2:], "little"
    )
    return data[1:-2] if is_valid else None


def fault(nkey: str) -> str:
    """Why the text is not a public user key.

    The result contains nothing of it, because it may be a secret.
    """
    if nkey.startswith("SU"):
        return "must be a public user key, which begins with U, and not the private one"
    if public_key(nkey.upper()) is not None:
        return "must be in capital letters"
    if nkey.startswith("U"):
        return "is incomplete or has a typing error, because its checksum is wrong"
    return "must be a public user key, which begins with U"


def subject_of(jwt: str) -> str:
    """The public key in a JWT of a NATS user; empty if there is none.

    Clients with a `.creds` file send a JWT instead of their key. Its permissions are for servers
    that trust its issuer; here, the access document decides.
    """
    payload = jwt.split(".")[1] if jwt.count(".") == 2 else ""
    try:
        return msgspec.json.decode(
            shallow(base64.urlsafe_b64decode(payload + "=" * (-len(payload) % 4))), type=_Claims
        ).sub
    except ValueError:  # also of msgspec
        return ""


def is_signed(nkey: str, nonce: str, sig: str) -> bool:
    """Whether `sig` is the signature of the nonce.

    nats.go and nats.js send it as URL-safe base64 without padding, nats-py as ordinary base64.
    """
    # The command line reads the `user` lines without this library.
    from cryptography.exceptions import InvalidSignature  # noqa: PLC0415
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey  # noqa: PLC0415

    key = public_key(nkey)
    text = sig.rstrip("=")
    if key is None or not nonce or len(text) != _SIGNATURE_CHARS:
        return False
    try:
        signature = base64.b64decode(text.replace("-", "+").replace("_", "/") + "==", validate=True)
        Ed25519PublicKey.from_public_bytes(key).verify(signature, nonce.encode())
    except ValueError, InvalidSignature:
        return False
    return True
