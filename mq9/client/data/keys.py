"""The keys for encryption between agents: the lines of a key file and of the list of agents.

See docs/design/encryption.md#keys.

This module needs the package cryptography, so only a client with keys imports it. No error text
contains a key.
"""

import base64
import hashlib
import logging
import os
import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from mq9.common.base.extras import install_command
from mq9.common.files.text_files import lines_of, read_text
from mq9.errors import Mq9Error, error

try:
    from cryptography.hazmat.primitives import hpke
    from cryptography.hazmat.primitives.asymmetric import ec
except ImportError:
    raise error(
        "NO_KEY", reason=f"encryption needs cryptography 47 or newer: `{install_command('sealed')}`"
    ) from None

log = logging.getLogger("mq9.client")

PUBLIC: Final = "mq9pub_"
PRIVATE: Final = "mq9key_"
PUBLIC_BYTES: Final = 128  # two points: for signatures, and for encryption
SUITE: Final = hpke.Suite(hpke.KEM.P256, hpke.KDF.HKDF_SHA256, hpke.AEAD.AES_128_GCM)

_CURVE: Final = ec.SECP256R1()
_match_line: Final = re.compile(r"(.*[^ \t])[ \t]++(mq9(?:pub|key)_)([A-Za-z0-9_-]++)").fullmatch
_KEY_CHARS: Final = {PUBLIC: 171, PRIVATE: 256}
# people also paste a key without its prefix
_KEY: Final = re.compile(r"mq9(?:pub|key)_|[A-Za-z0-9_-]{171}")
# the length of one secret number
_PART_OF_KEY: Final = re.compile(r"mq9(?:pub|key)_|[A-Za-z0-9_-]{43}")
_is_name: Final = re.compile(rf"(?!.*(?:{_KEY.pattern}))[^#\s](?:[^\x00-\x1f]*\S)?").fullmatch


@dataclass(frozen=True, slots=True)
class Key:
    """One line: the name of an agent and its two public points.

    A line of a key file also has the two secret numbers.
    """

    name: str
    public: bytes
    secret: bytes = field(default=b"", repr=False)

    @property
    def encryption_point(self) -> bytes:
        return b"\x04" + self.public[64:]

    @property
    def id(self) -> str:
        """What the header `mq9-sealed` contains."""
        return hashlib.sha256(self.encryption_point).hexdigest()[:16]

    def public_keys(self) -> tuple[ec.EllipticCurvePublicKey, ec.EllipticCurvePublicKey]:
        """Return the public keys for signatures and for encryption.

        Raises ValueError if a point is not on the curve.
        """
        point = ec.EllipticCurvePublicKey.from_encoded_point
        return point(_CURVE, b"\x04" + self.public[:64]), point(_CURVE, self.encryption_point)

    def private_keys(self) -> tuple[ec.EllipticCurvePrivateKey, ec.EllipticCurvePrivateKey]:
        """Return the private keys for signatures and for encryption.

        Raises ValueError if the secret numbers do not belong to the public points.
        """
        signing, encryption = (
            ec.derive_private_key(int.from_bytes(self.secret[at : at + 32]), _CURVE)
            for at in (0, 32)
        )
        if _point(signing) + _point(encryption) != self.public:
            raise ValueError("the secret numbers do not belong to the points")
        return signing, encryption

    def public_line(self) -> str:
        return f"{self.name} {PUBLIC}{_base64url(self.public)}"

    def private_line(self) -> str:
        return f"{self.name} {PRIVATE}{_base64url(self.public + self.secret)}"


def new_key(name: str) -> Key:
    """Return a random key for the agent with this name."""
    if not _is_name(name):
        raise error(
            "INVALID_REQUEST",
            reason=(
                "the name of a key is one line, without spaces at its ends and without # in front"
            ),
        )
    pairs = [ec.generate_private_key(_CURVE) for _ in range(2)]
    return Key(
        name,
        b"".join(map(_point, pairs)),
        b"".join(each.private_numbers().private_value.to_bytes(32) for each in pairs),
    )


class Keyring:
    """The keys of one program, and the agents that it knows.

    `key` and `agents` are files or their content; both can be empty.
    """

    def __init__(self, key: str, agents: str) -> None:
        self.own = read_keys(key, PRIVATE) if key else []
        self.private_keys = {each.id: (each, *each.private_keys()) for each in self.own}
        self.by_name: dict[str, Key] = {}  # the last line of each name
        self.by_public: dict[bytes, Key] = {}
        for each in (*self.own, *(read_keys(agents, PUBLIC) if agents else ())):
            other = self.by_public.setdefault(each.public, each)
            if other.name != each.name:
                raise error(
                    "INVALID_REQUEST",
                    reason=f"one key has two names: {other.name!r} and {each.name!r}",
                )
            self.by_name[each.name] = each
        if len({each.name for each in self.own}) > 1:
            raise error("INVALID_REQUEST", reason="the lines of a key file must have the same name")


def is_content(source: str) -> bool:
    """Whether the value of an option is the content of a file, and not its name.

    An error must not show it.
    """
    return bool(_KEY.search(source))


def may_be_key(name: str) -> bool:
    """Whether the name of a file or of an agent can be a key, also one that is cut or wrapped.

    An error must not show it.
    """
    return bool(_PART_OF_KEY.search(name))


def read_keys(source: str, prefix: str) -> list[Key]:
    """Return the lines of a file, or of `source` itself if it contains a key.

    `prefix` is PUBLIC or PRIVATE.
    """
    place, text = "`key`" if prefix == PRIVATE else "`agents`", source
    if not is_content(source):
        place, text = source, _read_file(source, prefix, place)
        if PRIVATE in text and os.name == "posix" and Path(source).stat().st_mode & 0o044:
            log.warning("other users can read the key file %s: run `chmod 600` on it", source)
    keys = list(_parse(text, prefix, place))
    if not keys:
        raise error("INVALID_REQUEST", reason=f"{place} contains no key")
    return keys


def _read_file(path: str, prefix: str, option: str) -> str:
    try:
        return read_text(path)
    except Mq9Error:
        if not may_be_key(path):
            raise
    # Outside of `except`, because a traceback would show the first error.
    raise error(
        "INVALID_REQUEST",
        reason=(
            f"{option} is neither a readable text file nor `NAME {prefix}...` with a complete key"
        ),
    )


def _parse(text: str, prefix: str, place: str) -> Iterator[Key]:
    for number, line in enumerate(map(str.strip, lines_of(text)), 1):
        if not line or line.startswith("#"):
            continue
        found = _match_line(line)
        if (
            not found
            or (found[2], len(found[3])) != (prefix, _KEY_CHARS[prefix])
            or not _is_name(found[1])
        ):
            hint = (
                "; it has a private key, which belongs only in `key`"
                if prefix == PUBLIC and PRIVATE in line
                else ""
            )
            raise error(
                "INVALID_REQUEST",
                reason=(
                    f"line {number} of {place} is not `NAME {prefix}...` with a complete key{hint}"
                ),
            )
        raw = base64.urlsafe_b64decode(found[3] + "=")
        key = Key(found[1], raw[:PUBLIC_BYTES], raw[PUBLIC_BYTES:])
        try:
            (key.private_keys if key.secret else key.public_keys)()
        except ValueError:
            raise error(
                "INVALID_REQUEST", reason=f"line {number} of {place} has a damaged key"
            ) from None
        yield key


def _point(key: ec.EllipticCurvePrivateKey) -> bytes:
    numbers = key.public_key().public_numbers()
    return numbers.x.to_bytes(32) + numbers.y.to_bytes(32)


def _base64url(raw: bytes) -> str:
    return base64.urlsafe_b64encode(raw).decode().rstrip("=")
