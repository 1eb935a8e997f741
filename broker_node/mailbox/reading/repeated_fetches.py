"""Recognises a FETCH that is repeated because its reply was lost.

A FETCH may lease messages and then lose its reply, because a connection breaks or a broker dies. No worker has these messages,
but with a fencing token, their lease would wait for one. The client, or the broker that has forwarded the request, repeats it
with the same reply subject, so this subject identifies the request. It is random, and nobody else knows it.

All reply subjects of a client begin with its inbox. So it is also known which client has sent a request, whatever its
connection is. Other reply subjects can be constants of a program, and several of its processes can use them at the same time.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, Generic, TypeVar
from weakref import WeakValueDictionary

_PART_BYTES: Final = 8
# the first token; access control needs an own one for each user, such as `_INBOX_planner`
_INBOX: Final = b"_INBOX"
_NOBODY: Final = bytes(_PART_BYTES)  # the client is unknown

Attempt = TypeVar("Attempt")


def request_key(reply_to: bytes) -> bytes:
    """The identity of a request with this reply subject: a part for the client, and one for the request. Empty if it has none.

    A subject of two tokens, such as `_INBOX.x`, has no inbox of a client: all clients share the first token.
    """
    if not reply_to.startswith(_INBOX):
        return b""
    inbox = reply_to.rpartition(b".")[0]
    client = blake2b(inbox, digest_size=_PART_BYTES).digest() if b"." in inbox else _NOBODY
    return client + blake2b(reply_to, digest_size=_PART_BYTES).digest()


def is_same_client(key: bytes, other: bytes) -> bool:
    """Whether one client has sent both requests."""
    return key[:_PART_BYTES] == other[:_PART_BYTES] not in (b"", _NOBODY)


def client_key(key: bytes) -> bytes:
    """The identity of the client alone. A window has many leases, and its worker has the messages of all earlier ones."""
    return key[:_PART_BYTES]


class RepeatedFetches(Generic[Attempt]):
    """What the latest attempt of each FETCH has begun, while something else refers to it."""

    def __init__(self) -> None:
        self._by_request: WeakValueDictionary[bytes, Attempt] = WeakValueDictionary()

    def add(self, request: bytes, attempt: Attempt) -> None:
        if request:
            self._by_request[request] = attempt

    def find(self, request: bytes) -> Attempt | None:
        """That of an earlier attempt of this request."""
        return self._by_request.get(request) if request else None
