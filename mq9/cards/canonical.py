"""The bytes of a card that a signature covers: canonical JSON (RFC 8785; A2A, section 8.4.1).

The specification keeps required fields that are empty (presence.py), and the official SDKs for
Python and JavaScript remove all empty values. Servers also drop empty fields, and add fields for
protocol 0.3, after the card is signed. So a card has several forms, and a signature of any of them
counts. security.py decides whether a form covers enough.
"""

from decimal import Decimal
from typing import Any, Final

import msgspec

from mq9.cards.presence import with_presence
from mq9.cards.security import alternatives_in

_EMPTY: Final[tuple[object, ...]] = (None, "", [], {})
_INTEGER_MAX: Final = 2**53  # above it, different integers have the same canonical form
_SCHEME_TYPES: Final = {
    "apiKeySecurityScheme": "apiKey",
    "httpAuthSecurityScheme": "http",
    "oauth2SecurityScheme": "oauth2",
    "openIdConnectSecurityScheme": "openIdConnect",
    "mtlsSecurityScheme": "mutualTLS",
}

# If a card is the whole body of a registration, clients and the broker add these fields to it.
ADDED_FIELDS: Final = frozenset(
    ("ttl", "heartbeat", "instance", "program", "source_url", "policy_tags")
)


def forms_to_sign(card: dict[str, Any]) -> list[dict[str, Any]]:
    """The different forms that other verifiers expect.

    That of the specification is first, and that of the SDKs last.
    """
    content = _content(card)
    return _different([with_presence(content), *_rebuilt(_without_legacy(content))])


def signed_forms(card: dict[str, Any]) -> list[dict[str, Any]]:
    """All different forms that a signer may have used."""
    content = _content(card)
    older = [] if _without_legacy(content) is content else _rebuilt(content)
    return _different([*forms_to_sign(card), *older, content])


def _content(card: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in card.items() if key != "signatures"}


def _rebuilt(content: dict[str, Any]) -> list[dict[str, Any]]:
    """Return the forms that a card takes after a program has read it into its own types."""
    short = _without_empty(content)
    for extension in _objects(_object(short.get("capabilities")).get("extensions")):
        if extension.get("required") is False:  # protocol buffers omit this default
            del extension["required"]
    is_version_1 = "supportedInterfaces" in content
    return [with_presence(content, adds_required=True), short] if is_version_1 else [short]


def _different(forms: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [form for number, form in enumerate(forms) if form not in forms[:number]]


def canonical(value: object) -> bytes:
    """Encode a value as canonical JSON (RFC 8785).

    msgspec writes texts as the RFC demands, so only the order of fields and the numbers need work.
    """
    return msgspec.json.encode(_ordered(value))


def _ordered(value: object) -> object:
    if isinstance(value, dict):
        return {
            key: _ordered(value[key])
            for key in sorted(value, key=lambda key: key.encode("utf-16-be"))
        }
    if isinstance(value, (list, tuple)):
        return [_ordered(each) for each in value]
    if isinstance(value, int) and abs(value) > _INTEGER_MAX:
        raise ValueError("an integer of the card is too large for a signature; write it as a text")
    return msgspec.Raw(_number(value).encode()) if isinstance(value, float) else value


def _number(value: float) -> str:
    """Format a number as JavaScript does."""
    return (
        format(Decimal(repr(value)).normalize(), "f" if 1e-6 <= abs(value) < 1e21 else "e")
        if value
        else "0"
    )


def _without_empty(value: Any) -> Any:
    if isinstance(value, dict):
        return {
            key: kept for key, each in value.items() if (kept := _without_empty(each)) not in _EMPTY
        }
    if isinstance(value, list):
        return [kept for each in value if (kept := _without_empty(each)) not in _EMPTY]
    return value


def _without_legacy(card: dict[str, Any]) -> dict[str, Any]:
    """Return the card without the fields of protocol 0.3 that only repeat newer fields.

    A `url` that differs from the newer field stays, and so invalidates the signature.
    """
    old = [
        each
        for each in _objects(card.get("supportedInterfaces"))
        if str(each.get("protocolVersion") or "0.")[:2] == "0."
    ]
    if not old:
        return card
    repeated = {
        "url": old[0].get("url"),
        "preferredTransport": old[0].get("protocolBinding"),
        "protocolVersion": old[0].get("protocolVersion") or "0.3",
        "additionalInterfaces": [
            {"url": each.get("url"), "transport": each.get("protocolBinding")} for each in old[1:]
        ],
        "supportsAuthenticatedExtendedCard": _object(card.get("capabilities")).get(
            "extendedAgentCard"
        ),
    }
    kept = _without_security(_without(card, repeated))
    if isinstance(skills := kept.get("skills"), list):
        kept["skills"] = [_without_security(each) for each in skills]
    if schemes := _object(kept.get("securitySchemes")):
        kept["securitySchemes"] = {
            name: _without_flat_scheme(each) for name, each in schemes.items()
        }
    return _object(kept)


def _without_security(owner: Any) -> Any:
    """Return a card or a skill without `security`, if that only repeats `securityRequirements`."""
    old, new = (
        alternatives_in(_object(owner).get(name)) for name in ("security", "securityRequirements")
    )
    return (
        {key: each for key, each in owner.items() if key != "security"}
        if old and old == new
        else owner
    )


def _without_flat_scheme(scheme: Any) -> Any:
    # only this one can be empty
    kind = next((key for key in _SCHEME_TYPES if key in _object(scheme)), "mtlsSecurityScheme")
    inner = _object(_object(scheme).get(kind))
    return _without(scheme, {**inner, "type": _SCHEME_TYPES[kind], "in": inner.get("location")})


def _without(value: Any, repeated: dict[str, Any]) -> Any:
    """Return an object without the fields that equal those in `repeated`, ignoring empty parts."""
    if not isinstance(value, dict):
        return value
    same = {
        key
        for key in value.keys() & repeated.keys()
        if _without_empty([value[key]]) == _without_empty([repeated[key]])
    }
    return {key: each for key, each in value.items() if key not in same}


def _object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _objects(value: object) -> list[dict[str, Any]]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []
