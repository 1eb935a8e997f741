"""An agent card and two keys, and signatures that are made without the code of mq9."""

from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from mq9.cards.canonical import canonical

KEY, OTHER_KEY = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
CARD = {
    "name": "pay.eu",
    "description": "Pays in €",
    "skills": [],
    "capabilities": {"streaming": False},
}
BEARER = {"httpAuthSecurityScheme": {"scheme": "Bearer"}}


def signed_with(key: Any, algorithm: str, **header: Any) -> dict[str, Any]:
    """CARD as the text of the specification signs it: with its empty list."""
    key = key and jwt.Key.load(key, algorithm)  # The algorithm `none` has no key.
    protected, _, signature = jwt.api_jws.encode(canonical(CARD), key, algorithm, header).split(".")
    return {
        **CARD,
        "signatures": [{"protected": protected, "signature": signature, "header": header}],
    }


def signature_of(form: dict[str, Any]) -> list[dict[str, str]]:
    """The `signatures` of a card, made with KEY over the canonical JSON of `form`."""
    protected, _, signature = jwt.api_jws.encode(canonical(form), jwt.Key.load(KEY, "ES256")).split(
        "."
    )
    return [{"protected": protected, "signature": signature}]
