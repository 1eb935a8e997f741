"""Files with keys in `trust` lines: all their keys count, or there is an error."""

import json
from pathlib import Path

import click
import pytest
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from jwt.algorithms import ECAlgorithm

from mq9.access.public_keys import keys_in_line, source_of
from mq9.cli.common.signing import sources_in_file
from tests.cards.signed_card import KEY, OTHER_KEY

KEYS = [KEY.public_key(), OTHER_KEY.public_key()]
PEM = [key.public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode() for key in KEYS]
JWK = [ECAlgorithm.to_jwk(key, as_dict=True) for key in KEYS]
SSH = [key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode() for key in KEYS]


def test_file_gives_all_its_keys(tmp_path: Path) -> None:
    file = tmp_path / "keys"
    for text in (
        "".join(PEM),
        f"\ufeffold key:\n{PEM[0]}\nnew key:\n{PEM[1]}".replace("\n", "\r\n"),
        f"{SSH[0]} anna@desk\n# new\n{SSH[1]}",
        f"{PEM[0]}{source_of(KEYS[1])}",
        json.dumps(JWK),
        json.dumps({"keys": [*JWK, {"kty": "OKP", "crv": "X25519", "use": "enc"}]}, indent=2),
        "\n".join(json.dumps(each, indent=1) for each in JWK),
    ):
        file.write_bytes(text.encode())
        assert [
            key.public for source in sources_in_file(file) for key in keys_in_line(source)
        ] == KEYS


def test_part_that_is_no_usable_key_is_an_error(tmp_path: Path) -> None:
    file = tmp_path / "keys"
    for text, problem in {
        PEM[0] + PEM[1][:60]: "key 2: ",
        PEM[0][:60] + PEM[1]: "key 1: ",
        PEM[0] + PEM[1].replace("PUBLIC KEY", "CERTIFICATE"): "key 2: this is a certificate",
        json.dumps({"keys": [JWK[0], {"kty": "oct", "k": "AAAA"}]}): "key 2: this is no key",
        json.dumps([JWK[0], ECAlgorithm.to_jwk(KEY, as_dict=True)]): "private key",
        '{"keys": []}': "must contain a key",
        "": "must contain a key",
    }.items():
        file.write_text(text)
        with pytest.raises(click.UsageError, match=problem):
            sources_in_file(file)
