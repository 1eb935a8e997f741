"""Files with the key of a NATS user: `.creds`, as `nsc` writes them, or only the seed of an nkey.

A `.creds` file contains a JWT, which names the public key, and the seed of the private key. The client signs a nonce of the
server with this key. An mq9 broker compares the public key with the users in its access document. A nats-server also reads the
JWT.
"""

from __future__ import annotations

import re
from typing import Final

from mq9.errors import error
from mq9.nats.seeds import private_key, sign
from mq9.text_files import lines_of, read_text

# A text between two lines such as ---BEGIN ...---
_PART: Final = re.compile(r"^[ \t]*---[^\n]*\n\s*+([\w.=-]++)\s*+---", re.MULTILINE)
_SEED_LINE: Final = re.compile(r"^[ \t]*(SU\w+)[ \t]*$", re.MULTILINE)


def signed_fields(path: str, nonce: str) -> dict[str, str]:
    """The fields of CONNECT that prove who the client is. Raises INVALID_REQUEST if the file cannot be used."""
    text = "\n".join(lines_of(read_text(path)))
    parts, seeds = _PART.findall(text), _SEED_LINE.findall(text)
    seed = private_key(seeds[0]) if seeds else None
    if seed is None:
        raise error(
            "INVALID_REQUEST",
            reason=f"{path} contains no seed of a NATS user, which begins with SU",
        )
    fields = sign(seed, nonce)
    return {**fields, "jwt": parts[0]} if len(parts) > 1 else fields
