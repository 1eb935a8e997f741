"""Mailbox addresses: the naming rules, random addresses, and owner tokens.

    orders.in                       a name that a client chose: all who know it may use the mailbox
    BOX~TOKEN                       a private mailbox: the complete address permits every operation
    BOX                             the public part of this address: permits only SEND
    orders.in:mq9-dead              the dead letters that `orders.in` keeps itself

The broker shows only the public part to other clients, and stores only a hash of the owner token.
Names cannot contain `~`, so the first one always separates the parts.
"""

import hashlib
import re
import secrets
from typing import Final

from mq9.common.config.limits import (
    ADDRESS_BYTES_MAX,
    ADDRESS_BYTES_MAX_EXTENDED,
    GENERATED_ADDRESS_CHARS,
    OWNER_TOKEN_CHARS_MAX,
    OWNER_TOKEN_CHARS_MIN,
)
from mq9.errors import error

HIDDEN: Final = "(hidden)"  # replaces an address that the reader must not know
# Ends the address of a mailbox's own dead letters. It begins no new token, because `acme.dead`
# would belong to the tenant `acme`. The text cannot change, because stored addresses have it.
OWN_LETTERS: Final = b":mq9-dead"

_STRICT: Final = re.compile(rb"[a-z0-9](?:[a-z0-9.]*[a-z0-9])?")
_EXTENDED: Final = re.compile(rb"[a-z0-9](?:[a-z0-9._-]*[a-z0-9])?")
_ADVICE: Final = "; write a dot in place of - and _, or start the broker with --naming extended"
_PUBLIC: Final = re.compile(rb"[^\x00-\x20\x7f.*>~]+(?:\.[^\x00-\x20\x7f.*>~]+)*")
_TOKEN: Final = re.compile(rb"[A-Za-z0-9_-]*")
_SEPARATORS: Final = re.compile(r"[^a-z0-9]+")
_TOKEN_IN_TEXT: Final = re.compile(r"~[\w-]+")
_DIGITS: Final = b"0123456789abcdefghijklmnopqrstuvwxyz"  # the digits that int(text, 36) reads
# 252 is a multiple of 36: without the others, all digits are equally frequent
_BYTES_LEFT_OVER: Final = bytes(range(252, 256))
_DIGIT_OF_BYTE: Final = (_DIGITS * 8)[:256]


def check_address(name: bytes, naming: str) -> bytes:
    """Return `name` if it is valid under the `strict` or `extended` naming rule.

    Raises INVALID_ADDRESS otherwise.
    """
    if not name:
        raise error("INVALID_ADDRESS", reason="empty")
    extended = naming == "extended"
    bytes_max = ADDRESS_BYTES_MAX_EXTENDED if extended else ADDRESS_BYTES_MAX
    if len(name) > bytes_max:
        raise error("INVALID_ADDRESS", reason=f"longer than {bytes_max} characters")
    if b".." in name:
        raise error("INVALID_ADDRESS", reason="two dots in a row")
    if not (_EXTENDED if extended else _STRICT).fullmatch(name):
        allowed = "a-z, 0-9, '.', '-' and '_'" if extended else "a-z, 0-9 and '.'"
        advice = _ADVICE if not extended and _EXTENDED.fullmatch(name) else ""
        raise error(
            "INVALID_ADDRESS",
            reason=f"only {allowed}, beginning and ending with a letter or digit{advice}",
        )
    return name


def check_public_address(name: bytes) -> bytes:
    """Return `name` if it is valid for a public mailbox of the v1 dialect.

    Such a name consists of any subject tokens without wildcards.
    """
    if not name:
        raise error("INVALID_ADDRESS", reason="empty")
    if len(name) > ADDRESS_BYTES_MAX_EXTENDED:
        raise error("INVALID_ADDRESS", reason=f"longer than {ADDRESS_BYTES_MAX_EXTENDED} bytes")
    if not _PUBLIC.fullmatch(name):
        raise error(
            "INVALID_ADDRESS",
            reason="not subject tokens: empty token, wildcard, space or control character",
        )
    return name


def hide_owner_tokens(text: str) -> str:
    """`text` for a log: without the part of an address that permits reading the mailbox."""
    return _TOKEN_IN_TEXT.sub(f"~{HIDDEN}", text)


def new_secret() -> bytes:
    """Random characters that cannot be guessed, for an address or an owner token."""
    characters = b""
    # the first attempt is nearly always sufficient
    while len(characters) < GENERATED_ADDRESS_CHARS:
        characters = secrets.token_bytes(2 * GENERATED_ADDRESS_CHARS).translate(
            _DIGIT_OF_BYTE, _BYTES_LEFT_OVER
        )
    return characters[:GENERATED_ADDRESS_CHARS]


def split_token(address: bytes) -> tuple[bytes, bytes]:
    """Divide an address into its public part and its owner token, which is empty if there is none.

    The address may be followed by more tokens of a subject, which stay with the public part.
    """
    public, separator, rest = address.partition(b"~")
    if not separator:
        return address, b""
    token, dot, tail = rest.partition(b".")
    return public + dot + tail, token


def public_address(address: str) -> str:
    """The part of a mailbox address that permits only SEND. Give this part to other agents."""
    return address.partition("~")[0]


def own_letters_address(address: str) -> str:
    """The address of a mailbox's own dead letters. It has the same owner token, if any."""
    public, separator, token = address.partition("~")
    return public + OWN_LETTERS.decode() + separator + token


def is_pattern(address: str) -> bool:
    """Whether the text has a wildcard, as in `jobs.*.in` or `jobs.>`."""
    return not {"*", ">"}.isdisjoint(address.split("."))


def address_for(name: str) -> str | None:
    """A mailbox address for the name of an agent, which can be a title.

    None if the name has no Latin letter or digit.
    """
    return _SEPARATORS.sub(".", name.lower()).strip(".")[:ADDRESS_BYTES_MAX].rstrip(".") or None


def check_token(token: bytes) -> bytes:
    """Return an owner token that a client chose. Raises INVALID_ADDRESS if it is not valid."""
    if not OWNER_TOKEN_CHARS_MIN <= len(token) <= OWNER_TOKEN_CHARS_MAX or not _TOKEN.fullmatch(
        token
    ):
        limits = f"{OWNER_TOKEN_CHARS_MIN} to {OWNER_TOKEN_CHARS_MAX}"
        raise error(
            "INVALID_ADDRESS",
            reason=f"the owner token after '~' needs {limits} characters: letters, digits, '-' and '_'",
        )
    return token


def hash_token(token: bytes) -> bytes:
    """What the broker stores of an owner token.

    Tokens are random, so a fast hash without salt is enough.
    """
    return hashlib.sha256(token).digest() if token else b""


def base36(number: int, width: int) -> bytes:
    """`number` in base 36 with leading zeros; `int(text, 36)` is the inverse."""
    digits = bytearray(width)
    for index in reversed(range(width)):
        number, digit = divmod(number, 36)
        digits[index] = _DIGITS[digit]
    return bytes(digits)
