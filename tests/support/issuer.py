"""An issuer of OAuth access tokens, with the file that contains its public key."""

import json
import time
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec

from mq9.common.config.limits import ACCESS_TOKEN_SKEW_S


class Issuer:
    """Its tokens are valid for servers with its `settings`."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "issuer-keys"
        self._keys = 0
        self.settings = {
            "oauth_issuer": "https://id.example.org",
            "oauth_audience": "mq9",
            "oauth_keys": str(self._file),
        }
        self.change_key()

    def change_key(self) -> None:
        """Replace the key, so that earlier tokens are not valid any more."""
        self._keys += 1
        self._key = ec.generate_private_key(ec.SECP256R1())
        public: dict[str, Any] = jwt.get_algorithm_by_name("ES256").to_jwk(
            self._key.public_key(), as_dict=True
        )
        self._file.write_text(json.dumps({"keys": [{**public, "kid": str(self._keys)}]}))

    def token(self, subject: str, valid_s: float = 600, **further: Any) -> str:
        """A token that the broker accepts for this time."""
        claims = {
            "iss": self.settings["oauth_issuer"],
            "aud": "mq9",
            "sub": subject,
            "exp": time.time() + valid_s - ACCESS_TOKEN_SKEW_S,
        }
        return jwt.encode(
            claims | further, jwt.Key.load(self._key, "ES256"), headers={"kid": str(self._keys)}
        )
