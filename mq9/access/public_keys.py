"""Public keys for signatures, as others publish them: JWK, key set, `did:key`, DID document."""

import hashlib
from collections.abc import Iterable
from functools import reduce
from typing import Any, Final, NamedTuple

import jwt
import msgspec
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import ECAlgorithm, OKPAlgorithm, RSAAlgorithm, get_default_algorithms

from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import utf8

Algorithms = dict[tuple[Any, Any], tuple[str, ...]]

# The algorithms that a key can have (RFC 7518, 8037 and 9864), by its type and its curve. Never one
# with a shared secret: a client could sign with the public key, which everyone knows. The key
# decides which ones the header of a signature may name.
TOKEN_ALGORITHMS: Final[Algorithms] = {
    ("RSA", None): ("RS256", "PS256"),
    ("EC", "P-256"): ("ES256",),
    ("OKP", "Ed25519"): ("EdDSA", "Ed25519"),
}
CARD_ALGORITHMS: Final[Algorithms] = {
    **TOKEN_ALGORITHMS,
    ("RSA", None): ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    ("EC", "P-384"): ("ES384",),
    ("EC", "P-521"): ("ES512",),
}
UNSUPPORTED: Final = "no key for signatures of the kinds Ed25519, P-256, P-384, P-521, or RSA with at least 2048 bits"
_RSA_BITS_MIN: Final = 2048  # RFC 7518, 3.3
_ED25519: Final = frozenset(("EdDSA", "Ed25519"))  # two names of one algorithm
_THUMBPRINT: Final = ("crv", "e", "kty", "n", "x", "y")  # RFC 7638
# A multikey is `z`, and in base 58 the code of its kind and the key.
_BASE58: Final = "123456789ABCDEFGHJKLMNPQRSTUVWXYZabcdefghijkmnopqrstuvwxyz"
_MULTIKEY_CHARS_MAX: Final = 100  # P-521 needs 96
_ED25519_CODE: Final = b"\xed\x01"
_CURVES: Final = {
    b"\x80\x24": ec.SECP256R1(),
    b"\x81\x24": ec.SECP384R1(),
    b"\x82\x24": ec.SECP521R1(),
}

if "Ed25519" not in get_default_algorithms():
    jwt.register_algorithm("Ed25519", OKPAlgorithm())


class PublicKey(NamedTuple):
    """A key that verifies signatures."""

    thumbprint: str  # identifies it, because several keys can have the same id or none
    kid: str  # empty if it has none
    algorithms: frozenset[str]
    public: Any


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


class _Method(msgspec.Struct, rename="camel"):
    id: str
    public_key_jwk: dict[str, Any] | None = None
    public_key_multibase: str = ""


class _DidDocument(msgspec.Struct, rename="camel"):
    id: str
    verification_method: list[_Method] = []
    assertion_method: list[_Method | str] = []


def keys_in_set(document: bytes, kinds: Algorithms = CARD_ALGORITHMS) -> tuple[PublicKey, ...]:
    """The keys for signatures in a key set (RFC 7517). Raises ValueError."""
    return _usable(msgspec.json.decode(shallow(utf8(document)), type=_KeySet).keys, kinds)


def keys_of_did(did: str, document: bytes) -> tuple[PublicKey, ...]:
    """The keys that a DID document permits for statements: its `assertionMethod`.

    Raises ValueError.
    """
    content = msgspec.json.decode(shallow(utf8(document)), type=_DidDocument)
    if content.id.lower() != did.lower():
        raise ValueError("the document has the id of another DID")
    by_id = {each.id.removeprefix(content.id): each for each in content.verification_method}
    methods = (
        by_id.get(each.removeprefix(content.id)) if isinstance(each, str) else each
        for each in content.assertion_method
    )
    return _usable(
        {**(each.public_key_jwk or _multikey(each.public_key_multibase)), "kid": each.id}
        for each in methods
        if each
    )


def keys_in_line(source: str) -> tuple[PublicKey, ...]:
    """The keys in a `did:key`, a JWK or a key set. Raises ValueError."""
    listed = _listed(source)
    if any("d" in each for each in listed):
        raise ValueError("this is a private key; the broker needs only the public one")
    keys = _usable(listed)
    if not keys:
        raise ValueError(f"this is {UNSUPPORTED}")
    return keys


def unusable_key(source: str) -> str:
    """Why `keys_in_line` omits a key that is not marked for encryption; empty if it omits none."""
    omitted = (
        number
        for number, each in enumerate(_listed(source), 1)
        if each.get("use") != "enc" and not _usable([each])
    )
    return next((f"key {number}: this is {UNSUPPORTED}" for number in omitted), "")


def _listed(source: str) -> list[dict[str, Any]]:
    if source.startswith("did:key:"):
        multikey = source.removeprefix("did:key:").partition("#")[0]
        return [{**_multikey(multikey), "kid": multikey}]
    fields = msgspec.json.decode(shallow(source), type=dict[str, Any])
    return msgspec.convert(fields.get("keys", [fields]), list[dict[str, Any]])


def source_of(public: Any) -> str:
    """A key as a `trust` line names it: a `did:key`, or for RSA a JWK. Raises ValueError."""
    if isinstance(public, rsa.RSAPublicKey):
        return msgspec.json.encode(RSAAlgorithm.to_jwk(public, as_dict=True)).decode()
    codes = {curve.name: code for code, curve in _CURVES.items()}
    if isinstance(public, ed25519.Ed25519PublicKey):
        data = _ED25519_CODE + public.public_bytes_raw()
    elif isinstance(public, ec.EllipticCurvePublicKey) and public.curve.name in codes:
        data = codes[public.curve.name] + public.public_bytes(
            Encoding.X962, PublicFormat.CompressedPoint
        )
    else:
        raise ValueError(f"this is {UNSUPPORTED}")
    number, digits = int.from_bytes(data), ""
    while number:
        number, digit = divmod(number, 58)
        digits = _BASE58[digit] + digits
    return f"did:key:z{digits}"


def _multikey(text: str) -> dict[str, Any]:
    """The key as a JWK; empty if it is corrupt, or of another kind."""
    if not text.startswith("z") or len(text) > _MULTIKEY_CHARS_MAX:
        return {}
    try:
        data = (
            reduce(lambda number, digit: number * 58 + _BASE58.index(digit), text[1:], 0)
            .to_bytes(len(text))
            .lstrip(b"\0")
        )
        if data.startswith(_ED25519_CODE):
            return OKPAlgorithm.to_jwk(
                ed25519.Ed25519PublicKey.from_public_bytes(data[2:]), as_dict=True
            )
        return ECAlgorithm.to_jwk(
            ec.EllipticCurvePublicKey.from_encoded_point(_CURVES[data[:2]], data[2:]), as_dict=True
        )
    except KeyError, ValueError:
        return {}


def _usable(
    listed: Iterable[dict[str, Any]], kinds: Algorithms = CARD_ALGORITHMS
) -> tuple[PublicKey, ...]:
    return tuple(key for fields in listed if (key := _read_key(fields, kinds)) is not None)


def _read_key(fields: dict[str, Any], kinds: Algorithms) -> PublicKey | None:
    """A JWK; None if it is for another purpose, or of an unknown kind.

    The other keys of its set stay usable.
    """
    kind, purposes, kid = (
        (fields.get("kty"), fields.get("crv")),
        fields.get("key_ops"),
        fields.get("kid"),
    )
    members: dict[str, Any] = {name: fields[name] for name in _THUMBPRINT if name in fields}
    try:
        algorithms = frozenset(kinds.get(kind, ()))
        alg = fields.get("alg")
        if alg is not None:
            algorithms &= _ED25519 if alg in _ED25519 else {alg}
        if (
            not algorithms
            or fields.get("use", "sig") != "sig"
            or (purposes is not None and "verify" not in purposes)
        ):
            return None
        public = get_default_algorithms()[kinds[kind][0]].from_jwk(members)
    except jwt.PyJWTError, TypeError, ValueError:
        return None
    if isinstance(public, rsa.RSAPublicKey) and public.key_size < _RSA_BITS_MIN:
        return None
    thumbprint = hashlib.sha256(msgspec.json.encode(members)).hexdigest()
    return PublicKey(thumbprint, kid if isinstance(kid, str) else "", algorithms, public)
