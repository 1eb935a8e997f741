"""Secrets and signatures as https://www.standardwebhooks.com defines them.

A signature is the HMAC-SHA256 of the id, the time and the body.

Receivers find libraries for this standard in many languages.
"""

import hmac
import secrets
from base64 import b64decode, b64encode
from typing import Final

from mq9.errors import error

_PREFIX: Final = "whsec_"
_KEY_BYTES: Final = range(24, 65)  # as the specification requires


def new_key() -> bytes:
    """A random key."""
    return secrets.token_bytes(32)


def secret_of(key: bytes) -> str:
    """The key as clients and libraries write it."""
    return _PREFIX + b64encode(key).decode()


def key_of(secret: str) -> bytes:
    """The key in a secret. Raises INVALID_REQUEST, which does not repeat the secret."""
    text = secret.strip().removeprefix(_PREFIX).rstrip("=")
    padding = "=" * (-len(text) % 4)
    try:
        key = b64decode(text + padding, validate=True)
    except ValueError:
        key = b""
    if not secret.strip().startswith(_PREFIX) or len(key) not in _KEY_BYTES:
        reason = f"secret must be {_PREFIX} and 24 to 64 random bytes in base64; without it, the broker creates one"
        raise error("INVALID_REQUEST", reason=reason)
    return key


def signed_headers(key: bytes, call_id: str, time_s: int, body: bytes) -> dict[str, str]:
    """The headers of one attempt. `time_s`: real time in seconds since 1970."""
    signed = f"{call_id}.{time_s}.".encode() + body
    signature = b64encode(hmac.digest(key, signed, "sha256")).decode()
    return {
        "Content-Type": "application/json",
        "webhook-id": call_id,
        "webhook-timestamp": str(time_s),
        "webhook-signature": f"v1,{signature}",
    }
