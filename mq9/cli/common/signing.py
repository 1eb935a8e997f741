"""Reads the key files for signed cards.

`mq9 agent sign` needs one private key (`print_signed`). `mq9 policy` turns all keys of a file into
*sources*: the texts by which `trust` lines name public keys (`sources_in_file`).

A key file is JSON, with JWKs or key sets, or it is text. Text can have PEM blocks and keys of one
line, such as those of SSH and did:key, with explanations between them.
"""

import json
import os
import re
from pathlib import Path
from typing import Any, Final

import click
import jwt
import msgspec
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from mq9.access.public_keys import keys_in_line, source_of
from mq9.cards.addresses import check_urls
from mq9.cards.public_fields import has_settings
from mq9.cards.signatures import Binding, sign
from mq9.cli.common import output
from mq9.common.config.limits import GRANT_CHARS_MAX
from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import decode_text, lines_of, read_stdin, read_text
from mq9.protocol.address import hide_owner_tokens

_REST_CHARS: Final = 72  # the space for the other words of a `trust` line
# A block without its end is a corrupt key, and not an explanation.
_KEY_IN_TEXT: Final = re.compile(
    r"-----BEGIN (?>(?!-----BEGIN |-----END )(?s:.))*+(?:-----END [A-Z0-9 ]*-----)?|^(?:ssh-|ecdsa-|did:key:|\{).*",
    re.MULTILINE,
)


def print_signed(
    file: str, key_file: Path, binding: Binding, kid: str, *, is_new_key: bool
) -> None:
    """Print the card with a signature, and the line with which a broker trusts it."""
    try:
        card = _read_card(file)
        key = _create_key(key_file) if is_new_key else _read_key(key_file)
        if not _is_private(key):
            raise click.UsageError(
                f"{key_file} has a public key, and a signature needs the private one"
            )
        signed = sign(card, key, binding, kid)
    except ValueError as failure:
        raise click.UsageError(f"cannot sign {file}: {failure}") from None
    output.json_line(signed)
    output.note(
        f"An operator trusts this key with: mq9 policy add 'trust SIGNER {source_of(key.public_key())}'"
    )


def sources_in_file(file: Path) -> list[str]:
    """Return the sources of all keys in a file. A part that is no usable key is an error."""
    text = read_text(file).strip()
    sources = []
    parts = _json_keys(text, file) if text.startswith(("{", "[")) else _text_keys(text)
    for number, part in enumerate(parts, 1):
        place = f"{file}, key {number}" if len(parts) > 1 else str(file)
        try:
            source = _source_of_part(part, place)
            keys_in_line(source)  # This raises ValueError if a broker cannot use the key.
        except ValueError as failure:
            raise click.UsageError(f"{place}: {failure}") from None
        sources.append(source)
    if not sources:
        raise click.UsageError(f"{file} must contain a key without a password, as PEM or JWK")
    whole = _as_one_source(text)
    return [whole] if whole else list(dict.fromkeys(sources))


def _source_of_part(part: str, place: str) -> str:
    is_source_already = part.startswith(("{", "did:key:"))
    if is_source_already:
        return part
    key = _load_key(part, place)
    return source_of(key.public_key() if _is_private(key) else key)


def _as_one_source(text: str) -> str | None:
    """Return a JWK or a key set as a single source, if a line has space for it.

    The keys stay together, so that their file finds the line again.
    """
    if not text.startswith("{"):
        return None
    try:
        keys_in_line(text)
        compact = msgspec.json.format(text, indent=-1)
    except ValueError:
        return None
    return compact if len(compact) < GRANT_CHARS_MAX - _REST_CHARS else None


def _json_keys(text: str, file: Path) -> list[str]:
    """Return each JWK in a sequence of JWKs, lists and key sets.

    Keys for encryption are omitted if there are others.
    """
    keys = []
    rest = text
    try:
        while rest:
            value, end = json.JSONDecoder().raw_decode(shallow(rest))
            listed = value.get("keys", [value]) if isinstance(value, dict) else value
            keys += msgspec.convert(listed, list[dict[str, Any]])
            rest = rest[end:].lstrip()
    except ValueError as failure:
        raise click.UsageError(f"{file}: {failure}") from None
    has_private_key = any("d" in each for each in keys)
    if has_private_key:
        raise click.UsageError(
            f"{file}: this is a private key; the broker needs only the public one"
        )
    for_signatures = [each for each in keys if each.get("use") != "enc"]
    return [msgspec.json.encode(each).decode() for each in for_signatures or keys]


def _text_keys(text: str) -> list[str]:
    """Return the PEM blocks and the keys of one line.

    Other lines are explanations (RFC 7468, section 2).
    """
    parts = [part.strip() for part in _KEY_IN_TEXT.findall("\n".join(lines_of(text)))]
    # OpenSSL writes a block of parameters before a key.
    return [part for part in parts if not part.startswith("-----BEGIN EC PARAMETERS")]


def _is_private(key: Any) -> bool:
    return hasattr(key, "public_key")


def _read_card(file: str) -> dict[str, Any]:
    text = decode_text(read_stdin()) if file == "-" else read_text(file)
    card = msgspec.json.decode(shallow(text)) if text.lstrip().startswith("{") else {}
    if not (isinstance(card.get("name"), str) and card["name"].strip()):
        raise ValueError("a card is one JSON object with a name")
    mailbox = str(card.get("mailbox"))
    has_owner_token = hide_owner_tokens(mailbox) != mailbox
    if has_settings(card) or has_owner_token:
        raise ValueError(
            "a signed card is published completely, so remove prompts, keys and owner tokens from it"
        )
    check_urls(card)
    return dict(card)


def _read_key(file: Path) -> Any:
    """Return the only private key in PEM of a file, or else its first key."""
    if not file.exists():
        raise click.UsageError(f"{file} does not exist; --new-key creates it")
    text = read_text(file).strip()
    parts = [text] if text.startswith("{") else _text_keys(text)
    private = [part for part in parts if "PRIVATE KEY-----" in part]
    if len(private) > 1:
        raise click.UsageError(f"{file} has {len(private)} private keys, and a signature needs one")
    candidates = private or parts
    return _load_key(candidates[0] if candidates else "", str(file))


def _load_key(text: str, place: str) -> Any:
    try:
        if text.startswith("{"):
            return jwt.PyJWK(msgspec.json.decode(shallow(text))).key
        if text.startswith(("ssh-", "ecdsa-")):
            return serialization.load_ssh_public_key(text.encode())
        if "PUBLIC KEY-----" in text:
            return serialization.load_pem_public_key(text.encode())
        if "BEGIN OPENSSH" in text:
            return serialization.load_ssh_private_key(text.encode(), None)
        return serialization.load_pem_private_key(text.encode(), None)
    except TypeError, ValueError, UnsupportedAlgorithm, jwt.PyJWTError:
        kind = "this is a certificate, and " if "CERTIFICATE-----" in text else ""
        raise click.UsageError(
            f"{place}: {kind}the file must contain a key without a password, as PEM or JWK"
        ) from None


def _create_key(file: Path) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(ec.SECP256R1())  # ES256 is the algorithm that most libraries have
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
            stream.write(pem)
    except OSError as failure:
        raise click.UsageError(f"--new-key cannot create {file}: {failure.strerror}") from None
    return key
