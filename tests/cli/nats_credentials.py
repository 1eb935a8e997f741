"""The NKey of one user, and the `.creds` file that the NATS command line has for it."""

import base64
import json

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from mq9.nats.seeds import USER, encoded

# a constant, because the seed is in names of tests
KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
SEED = encoded(bytes([18 << 3 | USER >> 5, (USER & 31) << 3]) + KEY.private_bytes_raw())
NKEY = encoded(bytes([USER]) + KEY.public_key().public_bytes_raw())


def user_jwt() -> str:
    parts = (
        {"typ": "JWT", "alg": "ed25519-nkey"},
        {"sub": NKEY, "name": "anna", "nats": {"type": "user", "version": 2}},
    )
    return ".".join(
        [
            *(
                base64.urlsafe_b64encode(json.dumps(part).encode()).decode().rstrip("=")
                for part in parts
            ),
            "c2ln",
        ]
    )


CREDS = f"""\
-----BEGIN NATS USER JWT-----
{user_jwt()}
------END NATS USER JWT------

************************* IMPORTANT *************************
NKEY Seed printed below can be used to sign and prove identity.
NKEYs are sensitive and should be treated as secrets.

-----BEGIN USER NKEY SEED-----
{SEED}
------END USER NKEY SEED------

*************************************************************
"""
