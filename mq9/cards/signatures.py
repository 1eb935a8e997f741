"""Signs and verifies cards, as in section 8.4 of A2A.

Each entry of `signatures` is a JWS without its payload.

Everybody who finds a card can copy it. So a signature counts only for the name and the mailboxes of
the card, or for those in the field `mq9` of its protected header. Keys and URLs in a header (`jwk`,
`jku`, `x5c`, `x5u`) are never used.

This field also has a hash of the security requirements, because the form of the official SDKs can
omit them.
"""

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import jwt
import msgspec
from jwt.utils import base64url_decode, base64url_encode

from mq9.access.public_keys import PublicKey, keys_in_line, source_of
from mq9.cards.addresses import mailboxes_of, names_of
from mq9.cards.canonical import ADDED_FIELDS, canonical, forms_to_sign, signed_forms
from mq9.cards.security import security_of
from mq9.common.config.limits import (
    CARD_SIGNATURES_MAX,
    CARD_VERIFICATIONS_MAX,
    SIGNED_CARD_BYTES_MAX,
    SIGNED_CARD_VALUES_MAX,
)
from mq9.common.files.json_depth import shallow
from mq9.protocol.agent_names import clean_name

UNCOVERED: Final = (
    "the signature does not cover the security requirements: they were changed, or the signer has omitted their empty values, "
    "as some SDKs do; sign the card with `mq9 agent sign`"
)


class Binding(msgspec.Struct, frozen=True, omit_defaults=True):
    """The name and the mailbox of an agent. In a signature, an empty one means that of the card."""

    name: str = ""
    mailbox: str = ""


class _Claims(Binding, frozen=True, omit_defaults=True):
    """The field `mq9` of a protected header."""

    security: str = ""  # see `_security_hash`


class _Header(msgspec.Struct):
    alg: str
    kid: str = ""
    # extensions that a verifier must know (RFC 7515, 4.1.11). This one knows none
    crit: list[str] | None = None
    mq9: _Claims = _Claims()


class _Signature(NamedTuple):
    header: _Header
    protected: bytes
    value: bytes

    def names(self, key: PublicKey) -> bool:
        """Whether the signature names this key. A DID can be in front of the id of a key."""
        return bool(key.kid) and self.header.kid.rpartition("#")[2] == key.kid.rpartition("#")[2]

    def is_valid(self, key: PublicKey, payload: bytes) -> bool:
        return jwt.get_algorithm_by_name(self.header.alg).verify(
            self.protected + b"." + payload, key.public, self.value
        )


class Verdict(NamedTuple):
    """The result of a verification."""

    thumbprints: tuple[str, ...] = ()  # of the keys that have signed the card for this agent
    problem: str = ""  # why a signature does not count
    may_need_key: bool = False  # a signature is from none of the keys
    # If the signed bytes do not say whether the only scheme is required: their hash, and that of
    # the requirements of this card.
    choice: tuple[str, str] | None = None


def sign(card: dict[str, Any], private_key: Any, binding: Binding, kid: str = "") -> dict[str, Any]:
    """The card with a signature for each of its forms.

    They replace those of the same key for the same agent.

    Raises ValueError.
    """
    source = source_of(private_key.public_key())
    [key] = keys_in_line(source)
    header: dict[str, Any] = {
        "typ": "JOSE",
        "kid": kid or (f"{source}#{key.kid}" if key.kid else key.thumbprint),
    }
    claims = _Claims(
        binding.name, binding.mailbox, _security_hash(card) if any(security_of(card)) else ""
    )
    if claims != _Claims():
        header["mq9"] = msgspec.to_builtins(claims)
    # of its two names, all libraries know EdDSA
    algorithm = "RS256" if "RS256" in key.algorithms else max(key.algorithms)
    earlier = msgspec.convert(card.get("signatures") or [], list[dict[str, Any]])
    signatures = [
        each for each in earlier if not _is_replaced(_read(each), header["kid"], algorithm, binding)
    ]
    for form in forms_to_sign(card):
        protected, _, value = jwt.api_jws.encode(
            canonical(form), jwt.Key.load(private_key, algorithm), algorithm, header
        ).split(".")
        signatures.append({"protected": protected, "signature": value})
    signed = {**card, "signatures": signatures}
    _check_size(signed)
    return signed


def _is_replaced(earlier: _Signature | None, kid: str, algorithm: str, binding: Binding) -> bool:
    if earlier is None:
        return False
    header = earlier.header
    return (header.kid, header.alg, Binding(header.mq9.name, header.mq9.mailbox)) == (
        kid,
        algorithm,
        binding,
    )


def _hash(data: bytes) -> str:
    return base64url_encode(hashlib.sha256(data).digest()).decode()


def _security_hash(card: dict[str, Any]) -> str:
    return _hash(canonical(security_of(card)))


def _covers_security(card: dict[str, Any], form: dict[str, Any], claims: _Claims) -> bool:
    """Whether a signature of this form also stands for the security requirements of the card."""
    return (
        claims.security == _security_hash(card)
        if claims.security
        else security_of(card).follows_from(security_of(form))
    )


def verify(
    card: dict[str, Any],
    agent: Binding,
    keys: Iterable[PublicKey],
    *,
    is_body: bool = False,
    prefix: str = "",
) -> Verdict:
    """Which of the keys have signed the card for this agent.

    `is_body`: the card is the whole body of the registration. `prefix`: what the broker has added
    to the names of a tenant.
    """
    try:
        _check_size(card)
        variants = _variants(card, prefix) if is_body else [card]
        forms = {
            base64url_encode(canonical(form)): (each, form)
            for each in variants
            for form in signed_forms(each)
        }
    except ValueError as failure:
        return Verdict(problem=str(failure))
    signatures = list(filter(None, map(_read, card["signatures"])))
    pairs = _pairs(signatures, keys)
    # Lazy, so that a signature is not tried again after the loop has removed it.
    attempts = (
        (signature, key, payload)
        for signature, key in pairs
        for payload in forms
        if signature in signatures
    )
    thumbprints: list[str] = []
    problem, choice = "the card was changed after it was signed, or its key is not trusted", None
    for signature, key, payload in islice(attempts, CARD_VERIFICATIONS_MAX):
        if signature.is_valid(key, payload):
            signatures.remove(signature)
            variant, form = forms[payload]
            if mismatch := _mismatch(variant, signature.header.mq9, agent, prefix):
                problem = mismatch
            elif not _covers_security(variant, form, signature.header.mq9):
                problem = UNCOVERED
            elif key.thumbprint not in thumbprints:
                thumbprints.append(key.thumbprint)
                if not signature.header.mq9.security and len(security_of(variant).schemes) == 1:
                    choice = _hash(payload), _security_hash(variant)
    return Verdict(tuple(thumbprints), problem, bool(signatures), choice)


def _pairs(
    signatures: list[_Signature], keys: Iterable[PublicKey]
) -> list[tuple[_Signature, PublicKey]]:
    """Each signature with each key of its algorithm.

    The key that it names is first; the id is only a hint (RFC 7515, 4.1.4).
    """
    pairs = [
        (signature, key)
        for key in keys
        for signature in signatures
        if signature.header.alg in key.algorithms
    ]
    return sorted(pairs, key=lambda pair: not pair[0].names(pair[1]))


def _check_size(card: dict[str, Any]) -> None:
    if not isinstance(card["signatures"], list) or len(card["signatures"]) > CARD_SIGNATURES_MAX:
        raise ValueError(f"signatures must be a list of up to {CARD_SIGNATURES_MAX} objects")
    encoded = msgspec.json.encode(card)
    if (
        len(encoded) > SIGNED_CARD_BYTES_MAX
        or sum(map(encoded.count, b",[{")) > SIGNED_CARD_VALUES_MAX
    ):
        raise ValueError(
            f"a signed card can have {SIGNED_CARD_BYTES_MAX} bytes and {SIGNED_CARD_VALUES_MAX} values"
        )


def _variants(body: dict[str, Any], prefix: str) -> list[dict[str, Any]]:
    """The cards that this body may have been when it was signed."""
    card = body | {
        key: text.removeprefix(prefix)
        for key in ("name", "mailbox")
        if isinstance(text := body.get(key), str)
    }
    added = dict.fromkeys(
        each.intersection(card)
        for each in (frozenset[str](), ADDED_FIELDS, ADDED_FIELDS | {"mailbox"})
    )
    return [{key: value for key, value in card.items() if key not in each} for each in added]


def _read(entry: Any) -> _Signature | None:
    """Parse an entry of `signatures`, or return None if it is not a usable JWS.

    Base64 can spell the same bytes in several ways. Only the canonical spelling is accepted.
    """
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        protected, value = entry["protected"].encode(), base64url_decode(entry["signature"])
        header = msgspec.json.decode(shallow(base64url_decode(protected)), type=_Header)
        if header.crit is None and base64url_encode(value).decode() == entry["signature"].rstrip(
            "="
        ):
            return _Signature(header, protected, value)
    return None


def _mismatch(card: dict[str, Any], binding: Binding, agent: Binding, prefix: str) -> str:
    """Why a valid signature is not for this agent; empty if it is."""
    names = [clean_name(each) for each in ([binding.name] if binding.name else names_of(card))]
    name = next((each for each in names if clean_name(agent.name) in (each, prefix + each)), "")
    mailboxes = (
        {binding.mailbox}
        if binding.mailbox
        else mailboxes_of(card, name) | mailboxes_of(card, prefix + name)
    )
    if not name:
        return f"the card is signed for the name {names[0]!r}; see `mq9 agent sign --name`"
    if mailboxes.isdisjoint((agent.mailbox, agent.mailbox.removeprefix(prefix))):
        return f"the card is not signed for the mailbox {agent.mailbox}; see `mq9 agent sign --mailbox`"
    return ""
