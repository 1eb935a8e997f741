"""Signs and encrypts bytes for one recipient, and opens them: no IO.

docs/design/encryption.md#envelope has the format. With sizes in bytes, it is:

    envelope     enc (65) | HPKE ciphertext of the plaintext
    plaintext    signature (64) | the sender's public key (128) | head length (2) | head | body
"""

from typing import TYPE_CHECKING, Final

from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives.asymmetric.ec import ECDSA
from cryptography.hazmat.primitives.asymmetric.utils import (
    decode_dss_signature,
    encode_dss_signature,
)
from cryptography.hazmat.primitives.hashes import SHA256

from mq9.client.data.keys import PUBLIC_BYTES, SUITE
from mq9.client.data.missing_keys import NO_OWN_KEY, UNKNOWN_SENDER
from mq9.errors import error

if TYPE_CHECKING:
    from mq9.client.data.keys import Key, Keyring

INFO: Final = b"mq9-sealed-1"
SIGNATURE_BYTES: Final = 64
HEAD_START: Final = PUBLIC_BYTES + 2  # in the signed part


def seal(
    keys: Keyring, recipient: Key, head: bytes, body: bytes, signer: Key | None = None
) -> bytes:
    """Return the envelope.

    By default, the program's first key signs, because other agents may not know a newer one yet.
    """
    signer = signer or keys.own[0]
    signed = signer.public + len(head).to_bytes(2) + head + body
    return encrypt(recipient, signature(keys, recipient, signed, signer) + signed)


def signature(keys: Keyring, recipient: Key, signed: bytes, signer: Key | None = None) -> bytes:
    """Sign the content together with the recipient's key.

    So a recipient cannot pass the content on to another agent.
    """
    _, signing, _ = keys.private_keys[(signer or keys.own[0]).id]
    r, s = decode_dss_signature(signing.sign(_signed_text(recipient, signed), ECDSA(SHA256())))
    return r.to_bytes(32) + s.to_bytes(32)


def encrypt(recipient: Key, content: bytes) -> bytes:
    """HPKE in its base mode, with a new random key for each call."""
    return SUITE.encrypt(content, recipient.public_keys()[1], INFO)


def unseal(keys: Keyring, key_id: str, envelope: bytes) -> tuple[Key, bytes, bytes]:
    """Return the key of the sender, the head and the body. Raises NOT_SEALED."""
    if key_id not in keys.private_keys:
        raise error("NOT_SEALED", reason=NO_OWN_KEY)
    own, _, private = keys.private_keys[key_id]
    try:
        content = SUITE.decrypt(envelope, private, INFO)
    except InvalidTag, ValueError:
        raise error("NOT_SEALED", reason="it is altered") from None
    signed = content[SIGNATURE_BYTES:]
    sender = keys.by_public.get(signed[:PUBLIC_BYTES])
    if sender is None:
        raise error("NOT_SEALED", reason=UNKNOWN_SENDER)
    body_start = HEAD_START + int.from_bytes(signed[PUBLIC_BYTES:HEAD_START])
    try:
        der = encode_dss_signature(
            int.from_bytes(content[:32]), int.from_bytes(content[32:SIGNATURE_BYTES])
        )
        sender.public_keys()[0].verify(der, _signed_text(own, signed), ECDSA(SHA256()))
    except InvalidSignature:
        raise error("NOT_SEALED", reason="its signature is wrong") from None
    if body_start > len(signed):
        raise error("NOT_SEALED", reason="its head is invalid")
    return sender, signed[HEAD_START:body_start], signed[body_start:]


def _signed_text(recipient: Key, signed: bytes) -> bytes:
    return INFO + b"\0" + recipient.encryption_point + signed
