"""The files of `mq9 agent sign`, and files with keys in `trust` lines."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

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
from mq9.cli import output
from mq9.json_depth import shallow
from mq9.protocol.address import hide_owner_tokens
from mq9.text_files import decode_text, read_text


def print_signed(file: str, key_file: Path, binding: Binding, kid: str, *, is_new_key: bool) -> None:
    """Print the card with a signature, and the line with which a broker trusts it."""
    try:
        card = _read_card(file)
        key = _create_key(key_file) if is_new_key else _read_key(key_file)
        if not hasattr(key, "public_key"):
            raise click.UsageError(f"{key_file} has a public key, and a signature needs the private one")
        signed = sign(card, key, binding, kid)
    except ValueError as failure:
        raise click.UsageError(f"cannot sign {file}: {failure}") from None
    output.json_line(signed)
    output.note(f"An operator trusts this key with: mq9 policy add 'trust SIGNER {source_of(key.public_key())}'")


def source_in_file(file: Path) -> str:
    """The public key in a file, as a `trust` line names it."""
    try:
        if (text := read_text(file).strip()).startswith("{"):
            keys_in_line(text)  # so that no private key leaves this machine
            return msgspec.json.format(text, indent=-1)
        key = _read_key(file)
        return source_of(key.public_key() if hasattr(key, "public_key") else key)
    except ValueError as failure:
        raise click.UsageError(f"{file}: {failure}") from None


def _read_card(file: str) -> dict[str, Any]:
    text = decode_text(sys.stdin.buffer.read()) if file == "-" else read_text(file)
    card = msgspec.json.decode(shallow(text)) if text.lstrip().startswith("{") else {}
    if not (isinstance(card.get("name"), str) and card["name"].strip()):
        raise ValueError("a card is one JSON object with a name")
    if has_settings(card) or hide_owner_tokens(str(card.get("mailbox"))) != str(card.get("mailbox")):
        raise ValueError("a signed card is published completely, so remove prompts, keys and owner tokens from it")
    check_urls(card)
    return dict(card)


def _read_key(file: Path) -> Any:
    if not file.exists():
        raise click.UsageError(f"{file} does not exist; --new-key creates it")
    text = read_text(file).strip()
    try:
        if text.startswith("{"):
            return jwt.PyJWK(msgspec.json.decode(shallow(text))).key
        if "PUBLIC KEY-----" in text:
            return serialization.load_pem_public_key(text.encode())
        load = serialization.load_ssh_private_key if "OPENSSH" in text else serialization.load_pem_private_key
        return load(text.encode(), None)
    except (TypeError, ValueError, UnsupportedAlgorithm, jwt.PyJWTError):
        raise click.UsageError(f"{file} must contain a key without a password, as PEM or JWK") from None


def _create_key(file: Path) -> ec.EllipticCurvePrivateKey:
    key = ec.generate_private_key(ec.SECP256R1())  # ES256 is the algorithm that most libraries have
    pem = key.private_bytes(serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as stream:
            stream.write(pem)
    except OSError as failure:
        raise click.UsageError(f"--new-key cannot create {file}: {failure.strerror}") from None
    return key
