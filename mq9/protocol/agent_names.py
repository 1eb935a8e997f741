"""The address of an agent, and the owner token of its mailbox.

Both follow from its name, in all clients and in the broker.

    name                  address
    weather.forecast      weather.forecast              a name that is an address
    Payment Agent         payment.agent.6ukutjwg        any other name: what can be read of it, and
                                                        40 bits of its hash
    翻译                    agent.uuvaqm2r

docs/design/routing.md#addresses has the reasons. `sdk/conformance/vectors/agents.json` has more
examples.
"""

import base64
import hashlib
import hmac
import re
import unicodedata
from typing import Final

from mq9.common.config.limits import ADDRESS_BYTES_MAX

READABLE_CHARS_MAX: Final = 64
HASH_CHARS: Final = 8
LEASE_HEADER: Final = "mq9-lease"  # attaches an instance to the lease that AGENT.KEEPALIVE renews
REPLACES_HEADER: Final = "mq9-replaces"  # names the agent whose routed work a new one takes over
TEMPORARY_HEADER: Final = "mq9-temporary"  # lets routing forget an agent when it stops

_ADDRESS: Final = re.compile(r"[a-z0-9]+(?:\.[a-z0-9]+)*")
# Languages differ in what they call a space, so this list is complete: the spaces of Unicode, and
# the byte-order mark.
_SPACES: Final = re.compile(
    "[\t-\r \x85\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000\ufeff]+"
)
_ACCENTS: Final = re.compile("[\u0300-\u036f]")
_UNREADABLE: Final = re.compile(r"[^a-z0-9]+")
_UPPER: Final = {upper: upper + 32 for upper in range(ord("A"), ord("Z") + 1)}


def clean_name(name: str) -> str:
    """The name without the differences that people cannot see.

    These are spaces at its ends, repeated spaces, and two ways to write one accent.
    """
    return unicodedata.normalize("NFC", _SPACES.sub(" ", name).strip(" "))


def address_of(name: str) -> str:
    """The address of the agent with this name. Different names have different addresses."""
    name = clean_name(name)
    return (
        name
        if len(name) <= ADDRESS_BYTES_MAX and _ADDRESS.fullmatch(name)
        else hashed_address(name)
    )


def hashed_address(name: str) -> str:
    """An address that belongs to this name only: no other name has it."""
    name = clean_name(name)
    letters = _ACCENTS.sub("", unicodedata.normalize("NFKD", name)).translate(_UPPER)
    readable = _UNREADABLE.sub(".", letters).strip(".")[:READABLE_CHARS_MAX].rstrip(".") or "agent"
    digest = base64.b32encode(hashlib.sha256(name.encode()).digest()).decode().lower()
    return f"{readable}.{digest[:HASH_CHARS]}"


def dead_letter_address(address: str) -> str:
    """The mailbox for the messages that an agent could not process.

    If `address` has an owner token, it is the same.
    """
    public, separator, token = address.partition("~")
    dead = f"{public}.dead"
    return (
        (dead if len(dead) <= ADDRESS_BYTES_MAX else f"{hashed_address(public)}.dead")
        + separator
        + token
    )


def owner_token(key: str, address: str) -> str:
    """The owner token of the mailbox at `address`, for programs that know the agent key."""
    digest = hmac.digest(key.encode(), address.encode(), "sha256")
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")
