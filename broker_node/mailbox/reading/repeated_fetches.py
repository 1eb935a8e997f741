"""Recognizes a FETCH that is repeated because its reply was lost.

A FETCH may lease messages and then lose its reply, because a connection breaks or a broker dies. No
worker has these messages, but with a fencing token, their lease would wait for one. The client, or
the broker that has forwarded the request, repeats it with the same reply subject, so this subject
identifies the request. It is random, and nobody else knows it.

All reply subjects of a client begin with its inbox, so they also identify the client, on any
connection. Reply subjects outside an inbox identify nothing: they can be constants of a program,
which several of its processes use at the same time.

Unlike a request number, the subject works with existing clients. A waiting request with that
subject ends too, with an error. The broker cannot tell which connection is the newer one, because a
slow broker can pass on an abandoned request last. Without the error, a client would wait forever on
a window that no longer exists.
"""

from hashlib import blake2b
from typing import Final
from weakref import WeakValueDictionary

_PART_BYTES: Final = 8
# An inbox begins with this. With access control, each user has its own, such as `_INBOX_planner`.
_INBOX: Final = b"_INBOX"
_NOBODY: Final = bytes(_PART_BYTES)  # The client part of a key whose client is unknown.


def request_key(reply_to: bytes) -> bytes:
    """Return the key of a request: a hash of its client, then a hash of its reply subject.

    The key is empty if the subject is no inbox. A subject of two tokens, such as `_INBOX.x`, names
    no client, because all clients share the first token.
    """
    if not reply_to.startswith(_INBOX):
        return b""
    inbox = reply_to.rpartition(b".")[0]
    client = blake2b(inbox, digest_size=_PART_BYTES).digest() if b"." in inbox else _NOBODY
    return client + blake2b(reply_to, digest_size=_PART_BYTES).digest()


def is_same_client(key: bytes, other: bytes) -> bool:
    """Whether one client has sent both requests."""
    client = key[:_PART_BYTES]
    return client == other[:_PART_BYTES] and client not in (b"", _NOBODY)


def names_request(key: bytes) -> bool:
    """Whether a repetition of the FETCH finds the lease with this key."""
    return len(key) > _PART_BYTES


def client_key(key: bytes) -> bytes:
    """Return only the client part of a key, for the leases of a window.

    Repeating a window must not end them: it has many, and its worker has their messages.
    """
    return key[:_PART_BYTES]


class RepeatedFetches[Attempt]:
    """The lease or the waiting request that the latest attempt of each FETCH has begun.

    The references are weak, so an entry disappears with its object.
    """

    def __init__(self) -> None:
        self._by_request: WeakValueDictionary[bytes, Attempt] = WeakValueDictionary()

    def add(self, request: bytes, attempt: Attempt) -> None:
        if request:
            self._by_request[request] = attempt

    def find(self, request: bytes) -> Attempt | None:
        """Return what an earlier attempt of this request has begun, if it still exists."""
        return self._by_request.get(request) if request else None
