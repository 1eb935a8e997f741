"""The seed of an nkey: the private key with which a NATS user signs the nonce of a server."""

import base64
import binascii
from typing import Final

USER: Final = 20 << 3  # the first byte of a public user key, which then begins with U
_SEED: Final = 18 << 3  # the first five bits of a seed, which then begins with S
_SEED_CHARS: Final = 58


def sign(private: bytes, nonce: str) -> dict[str, str]:
    """The fields of CONNECT that prove who the client is."""
    # Most programs do not need this library, which is larger than the client.
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey  # noqa: PLC0415

    key = Ed25519PrivateKey.from_private_bytes(private)
    return {
        "nkey": encoded(bytes([USER]) + key.public_key().public_bytes_raw()),
        "sig": base64.urlsafe_b64encode(key.sign(nonce.encode())).decode().rstrip("="),
    }


def private_key(seed: str) -> bytes | None:
    """The 32 bytes in a seed of a user; None if the text is not one."""
    if len(seed) != _SEED_CHARS:
        return None
    try:
        data = base64.b32decode(seed + "=" * (-len(seed) % 8))
    except ValueError:
        return None
    kind = (data[0] & 7) << 5 | data[1] >> 3
    is_valid = data[0] & 0xF8 == _SEED and kind == USER and encoded(data[:-2]) == seed
    return data[2:-2] if is_valid else None


def encoded(data: bytes) -> str:
    """The text of a key: with a checksum, in base32."""
    return (
        base64.b32encode(data + binascii.crc_hqx(data, 0).to_bytes(2, "little"))
        .decode()
        .rstrip("=")
    )
