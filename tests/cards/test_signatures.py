"""Signatures of cards, compared with the official SDK of A2A."""

import json
import random
import struct
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from jwt.algorithms import ECAlgorithm
from jwt.utils import base64url_encode

from mq9.access.public_keys import keys_in_line, source_of
from mq9.cards.canonical import canonical
from mq9.cards.presence import CARD_FIELDS
from mq9.cards.signatures import Binding, sign, verify
from tests.cards.signed_card import BEARER, CARD, KEY, OTHER_KEY, signature_of, signed_with

SECURITY = [{"schemes": {"oauth": {"list": ["pay"]}, "key": {}}}]
FULL_CARD = {
    **CARD,
    "version": "1",
    "supportedInterfaces": [
        {"url": "https://a.example/1", "protocolBinding": "JSONRPC", "protocolVersion": "1.0"},
        {"url": "https://a.example/0", "protocolBinding": "JSONRPC", "protocolVersion": "0.3"},
        {"url": "a.example:50051", "protocolBinding": "GRPC", "protocolVersion": "0.3"},
    ],
    "capabilities": {
        "extendedAgentCard": True,
        "extensions": [
            {"uri": "urn:x", "required": False, "params": {"😀": 1, "\ufb33": 1e-7, "none": None}}
        ],
    },
    "securitySchemes": {
        "key": {"apiKeySecurityScheme": {"name": "X-Key", "location": "header"}},
        "tls": {"mtlsSecurityScheme": {}},
        "oauth": {
            "oauth2SecurityScheme": {
                "flows": {
                    "clientCredentials": {"tokenUrl": "https://t.example", "scopes": {"pay": "p"}}
                }
            }
        },
    },
    "securityRequirements": SECURITY,
    "defaultInputModes": ["text/plain"],
    "defaultOutputModes": ["text/plain"],
    "skills": [
        {
            "id": "p",
            "name": "Pay",
            "description": "pays",
            "tags": ["t"],
            "examples": [],
            "securityRequirements": SECURITY,
        }
    ],
}
WITH_BEARER = {
    **FULL_CARD,
    "securitySchemes": {"bearer": BEARER},
    "securityRequirements": [{"schemes": {"bearer": {"list": []}}}],
    "skills": [],
}
WITH_SCOPES = {
    **WITH_BEARER,
    "securitySchemes": {name: FULL_CARD["securitySchemes"][name] for name in ("key", "oauth")},
    "securityRequirements": [{"schemes": {"oauth": {"list": ["pay"]}}}],
}
NEW_KEYS = {
    "ES256": lambda: KEY,
    "ES384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "ES512": lambda: ec.generate_private_key(ec.SECP521R1()),
    "EdDSA": ed25519.Ed25519PrivateKey.generate,
    "RS256": lambda: rsa.generate_private_key(65537, 2048),
}


def _is_verified(card: dict[str, Any], key: Any = KEY) -> bool:
    return bool(
        verify(
            card, Binding("pay.eu", "pay.eu"), keys_in_line(source_of(key.public_key()))
        ).thumbprints
    )


def test_only_a_signature_of_the_trusted_key_counts() -> None:
    assert _is_verified(signed_with(KEY, "ES256", kid="any"))
    assert not _is_verified(signed_with(OTHER_KEY, "ES256", kid=source_of(OTHER_KEY.public_key())))
    assert not _is_verified(
        signed_with(
            OTHER_KEY, "ES256", jwk=ECAlgorithm.to_jwk(OTHER_KEY.public_key(), as_dict=True)
        )
    )
    assert not _is_verified(signed_with(None, "none"))
    assert not _is_verified(signed_with(source_of(KEY.public_key()), "HS256"))


def test_example_of_the_specification_has_its_bytes() -> None:
    capabilities = {"streaming": False, "pushNotifications": False, "extensions": []}
    card = {"name": "Example Agent", "description": "", "capabilities": capabilities, "skills": []}
    expected = (
        b'{"capabilities":{"pushNotifications":false,"streaming":false},'
        b'"description":"","name":"Example Agent","skills":[]}'
    )
    first = sign(card, KEY, Binding())["signatures"][0]
    token = f"{first['protected']}.{base64url_encode(expected).decode()}.{first['signature']}"
    assert jwt.api_jws.decode(token, jwt.Key.load(KEY.public_key(), "ES256")) == expected


def test_only_required_and_optional_defaults_stay() -> None:
    interface = {"url": "https://a.example", "protocolBinding": "JSONRPC", "protocolVersion": "1.0"}
    skill = {"id": "p", "name": "P", "description": "", "tags": []}
    extension = {"uri": "urn:x", "params": {"empty": [], "no": False}}
    required = {"description": "", "version": "", "defaultInputModes": [], "defaultOutputModes": []}
    served = {
        "name": "pay.eu",
        "iconUrl": "",
        "supportedInterfaces": [interface],
        "capabilities": {"extensions": [extension]},
    }
    signatures = signature_of({**served, **required, "skills": [skill]})
    with_defaults = {
        "supportedInterfaces": [{**interface, "tenant": ""}],
        "capabilities": {"extensions": [{**extension, "description": "", "required": False}]},
        "skills": [{**skill, "examples": [], "securityRequirements": []}],
        "securitySchemes": {},
        "provider": None,
    }
    assert _is_verified({**served, **required, **with_defaults, "signatures": signatures})
    assert _is_verified(
        {**served, "skills": [{"id": "p", "name": "P"}], "signatures": signatures}
    )  # as protocol buffers print it
    assert not _is_verified(
        {**served, **required, "skills": [skill], "documentationUrl": "", "signatures": signatures}
    )


def test_no_change_of_the_security_requirements_stays_verified() -> None:
    bearer, key = {"schemes": {"bearer": {}}}, {"schemes": {"key": {"list": []}}}
    skill = {"id": "p"}
    schemes = {"bearer": BEARER, "key": FULL_CARD["securitySchemes"]["key"]}
    base = {"name": "pay.eu", "securitySchemes": schemes, "skills": [skill]}
    changes = [
        {},
        *(
            {"securityRequirements": each}
            for each in ([bearer], [key], [bearer, key], [bearer, {}], [{"schemes": {}}])
        ),
        {"security": [{"bearer": [], "key": []}]},
        {"security_requirements": [{}, {}]},
        {"skills": [{**skill, "securityRequirements": [bearer]}]},
        {"securitySchemes": {**schemes, "tls": {"mtlsSecurityScheme": {}}}},
    ]
    cards = [{**base, **each} for each in changes]
    for card in cards:
        for signatures in (sign(card, KEY, Binding())["signatures"], signature_of(card)):
            assert [each for each in cards if _is_verified({**each, "signatures": signatures})] == [
                card
            ]


def test_signing_again_replaces_the_signatures_of_the_key() -> None:
    first = sign(sign(WITH_BEARER, OTHER_KEY, Binding()), KEY, Binding())
    second = sign(
        {**first, "securityRequirements": [{"schemes": {"bearer": {}}}, {}]}, KEY, Binding()
    )
    assert len(second["signatures"]) == len(first["signatures"])
    assert _is_verified(second)
    assert not _is_verified({**first, "securityRequirements": []})


def test_each_changed_letter_breaks_the_signature() -> None:
    text = json.dumps(sign({"name": "pay.eu", "description": "Pays"}, KEY, Binding(), "k"))
    assert _is_verified(json.loads(text))
    for at in (at for at, letter in enumerate(text) if letter.isalnum()):
        assert not _is_verified(
            {
                "signatures": [],
                **json.loads(text[:at] + ("B" if text[at] == "A" else "A") + text[at + 1 :]),
            }
        )


def test_malformed_signatures_do_not_hide_a_valid_one() -> None:
    wrong = [
        None,
        1,
        "x",
        [],
        {"protected": 1},
        {"protected": "é", "signature": "é"},
        {"protected": "W10", "signature": ""},
    ]
    valid = sign(CARD, KEY, Binding())["signatures"][0]
    assert _is_verified({**CARD, "signatures": [*wrong, valid]})
    for signatures in (wrong, "text", valid, [valid] * 17, [{**valid, "signature": "AAAA"}]):
        assert not _is_verified({**CARD, "signatures": signatures})


@pytest.mark.parametrize(
    "value", [2**53 + 1, "x" * 200_000, [1] * 6000], ids=["number", "bytes", "values"]
)
def test_card_that_no_broker_would_verify_is_not_signed(value: object) -> None:
    with pytest.raises(ValueError, match=r"too large|can have"):
        sign({**CARD, "x": value}, KEY, Binding())


def test_did_key_has_the_beginning_that_its_specification_names() -> None:
    for algorithm, beginning in {
        "EdDSA": "z6Mk",
        "ES256": "zDn",
        "ES384": "z82",
        "ES512": "z2J9",
    }.items():
        assert source_of(NEW_KEYS[algorithm]().public_key()).startswith(f"did:key:{beginning}")


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Passing a key that is not a jwt.Key")  # as the SDK does
@pytest.mark.parametrize("algorithm", NEW_KEYS)
def test_official_sdk_and_mq9_verify_each_other(algorithm: str) -> None:
    from a2a.server.request_handlers.response_helpers import agent_card_to_dict  # noqa: PLC0415  # these take a second to import
    from a2a.types import AgentCard  # noqa: PLC0415
    from a2a.utils.signing import create_agent_card_signer, create_signature_verifier  # noqa: PLC0415
    from google.protobuf.json_format import MessageToDict, ParseDict  # noqa: PLC0415

    key = NEW_KEYS[algorithm]()
    ours = sign(FULL_CARD, key, Binding(mailbox="pay.eu"))
    create_signature_verifier(lambda *_: key.public_key(), [algorithm])(
        ParseDict(ours, AgentCard())
    )
    assert _is_verified(
        json.loads(json.dumps(agent_card_to_dict(ParseDict(ours, AgentCard())))), key
    )
    signer = create_agent_card_signer(key, {"alg": algorithm, "kid": "1", "jku": None})
    # it omits `key` and `tls`
    assert not _is_verified(MessageToDict(signer(ParseDict(FULL_CARD, AgentCard()))), key)
    assert _is_verified(
        json.loads(json.dumps(agent_card_to_dict(signer(ParseDict(WITH_BEARER, AgentCard()))))), key
    )
    theirs = signer(ParseDict(WITH_SCOPES, AgentCard()))
    assert _is_verified(MessageToDict(theirs), key)
    served = json.loads(json.dumps(agent_card_to_dict(theirs)))
    assert served["url"] == "https://a.example/0"
    assert _is_verified(served, key)
    assert not _is_verified({**served, "url": "https://b.example"}, key)
    served["securitySchemes"]["oauth"]["flows"]["clientCredentials"]["tokenUrl"] = (
        "https://b.example"
    )
    assert not _is_verified(served, key)


@pytest.mark.slow
def test_fields_are_those_of_the_official_definition() -> None:
    from a2a.types import AgentCard  # noqa: PLC0415  # these take a second to import
    from google.api import field_behavior_pb2 as behavior  # noqa: PLC0415

    def compare(message: Any, fields: Any) -> None:
        assert {each.json_name for each in message.fields} - {"signatures"} == fields.keys()
        for each in (each for each in message.fields if each.name != "signatures"):
            ours = fields[each.json_name]
            assert ours.is_required == (
                behavior.REQUIRED in each.GetOptions().Extensions[behavior.field_behavior]
            )
            assert ours.is_required or each.has_presence == (ours.default is None)
            if ours.message is not None:
                inner = each.message_type
                compare(
                    inner.fields_by_name["value"].message_type if ours.is_map else inner,
                    ours.message,
                )

    compare(AgentCard.DESCRIPTOR, CARD_FIELDS)


@pytest.mark.slow
def test_canonical_json_is_that_of_the_official_sdk() -> None:
    from a2a.utils._jcs import canonicalize  # noqa: PLC0415  # it takes a second to import

    numbers = [
        each
        for each in struct.unpack("5000d", random.Random(1).randbytes(40_000))
        if each - each == 0
    ]
    numbers += [
        factor * 10.0**power for factor in (1, -1.5, 1 / 3, -0.0) for power in range(-25, 25)
    ]
    value = {
        "numbers": numbers,
        **{chr(code): chr(code) for code in (*range(300), 0x2028, 0xFB33, 0x1F600)},
    }
    assert canonical(value).decode() == canonicalize(value)
