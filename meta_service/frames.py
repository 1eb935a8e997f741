"""The messages between meta nodes, without IO: Raft messages to bytes and back.

A frame is a length (u32), a tag of 16 bytes if the nodes share a secret, and a `Frame` of
raft.proto. The tag is an HMAC over the number of the frame and its body, with a key that only this
connection has. So nobody can forge, repeat, drop or reorder frames, or move them to another
connection. A node never unpickles or evaluates what it receives.

PySyncObj's messages are dicts. `encode` and `decode` accept exactly the kinds below. They reject
all others, among them PySyncObj's own messages that forward commands, change the membership, or
send pickled pieces of entries.
"""

import hashlib
import hmac
import struct
from typing import Any, Final

import msgspec
from google.protobuf.message import DecodeError

from meta_service.api.v1 import raft_pb2 as pb
from meta_service.journal import Entry
from meta_service.roster import Roster, decode_roster, encode_roster
from mq9.common.config import limits

VERSION: Final = 1  # of Hello and frames; raft.proto describes how to change it
LENGTH: Final = struct.Struct(">I")
NONCE_BYTES: Final = 16
TAG_BYTES: Final = 16
_COUNTER = struct.Struct(">Q")

Message = dict[str, Any]


class FrameError(Exception):
    """The other side sent something that no meta node sends. The connection is closed."""


class FrameAuthenticator:
    """Writes or checks the tags of one connection's frames. Without a secret there are no tags."""

    def __init__(self, key: bytes | None) -> None:
        self._key = key
        self._count = 0

    def _tag(self, body: bytes) -> bytes:
        if self._key is None:
            return b""
        tag = hmac.new(self._key, _COUNTER.pack(self._count), hashlib.sha256)
        tag.update(body)
        self._count += 1
        return tag.digest()[:TAG_BYTES]

    def wrap(self, body: bytes) -> bytes:
        """Return the next frame, with this body."""
        tag = self._tag(body)
        return LENGTH.pack(len(tag) + len(body)) + tag + body

    def unwrap(self, data: bytes) -> bytes:
        """Return the body of a frame, given without its length. A wrong tag raises FrameError."""
        tag_bytes = 0 if self._key is None else TAG_BYTES
        body = data[tag_bytes:]
        if not hmac.compare_digest(self._tag(body), data[:tag_bytes]):
            raise FrameError("a frame has a wrong tag")
        return body


def frame_length(header: bytes, bytes_max: int = limits.META_FRAME_BYTES_MAX) -> int:
    """Return the length that a frame announces. Raises FrameError if it is not worth reading."""
    length: int = LENGTH.unpack(header)[0]
    if not 0 < length <= bytes_max:
        raise FrameError(f"a frame has {length} bytes; at most {bytes_max} are allowed")
    return length


# --- Authentication -------------------------------------------------------------------------------


def hello_mac(secret: bytes, nonce: bytes, hello: pb.Hello) -> bytes:
    """Return the connecting node's proof of the secret, valid only for this nonce and Hello."""
    copy = pb.Hello()
    copy.CopyFrom(hello)
    copy.mac = b""
    return _mac(secret, b"hello", nonce, copy.SerializeToString(deterministic=True))


def welcome_mac(secret: bytes, nonce: bytes, hello: pb.Hello) -> bytes:
    """Return the accepting node's proof that it knows the secret too."""
    return _mac(secret, b"welcome", nonce, hello.mac)


def token_mac(secret: bytes, nonce: bytes, token: str) -> bytes:
    """Return the value by which two nodes compare their cluster tokens without sending them."""
    return _mac(token.encode(), b"token", nonce, secret)


def frame_key(secret: bytes, nonce: bytes, hello: pb.Hello) -> bytes | None:
    """Return the key for the frames of this connection; None without a secret."""
    return _mac(secret, b"frames", nonce, hello.mac) or None


def _mac(secret: bytes, purpose: bytes, nonce: bytes, text: bytes) -> bytes:
    if not secret:
        return b""
    return hmac.new(secret, b"mq9-meta\0" + purpose + b"\0" + nonce + text, hashlib.sha256).digest()


# --- Messages -------------------------------------------------------------------------------------

_TERM = {"term": "term"}
_LOG_END = {"term": "term", "last_log_index": "last_index", "last_log_term": "last_term"}

# For each type of message: its field in `Frame`, and the protobuf field for each key of the dict.
_KINDS: dict[str, tuple[str, dict[str, str]]] = {
    "next_node_idx": (
        "appended",
        {
            **_TERM,
            "next_node_idx": "next_index",
            "reset": "reset",
            "success": "success",
            "round": "round",
        },
    ),
    "request_vote": ("request_vote", _LOG_END),
    "response_vote": ("vote", _TERM),
    "pre_vote": ("pre_vote", _LOG_END),
    "pre_vote_granted": ("pre_vote_granted", _TERM),
    "timeout_now": ("timeout_now", _TERM),
}
_KIND_OF_FIELD = {field: kind for kind, (field, _) in _KINDS.items()}


def encode(message: Message) -> bytes:
    """Return the body of the frame for a message of PySyncObj or of raft.py."""
    frame = pb.Frame()
    if message["type"] == "append_entries":
        _encode_append(message, frame.append)
    else:
        field, names = _KINDS[message["type"]]
        part = getattr(frame, field)
        part.SetInParent()  # protobuf omits a part whose values are all 0 otherwise
        for key, name in names.items():
            setattr(part, name, message[key])
    return frame.SerializeToString()


def decode(body: bytes) -> Message:
    """Return the message in the body of a frame. Raises FrameError for anything else."""
    try:
        frame = pb.Frame.FromString(body)
    except DecodeError as failure:
        raise FrameError("not a frame") from failure
    field = frame.WhichOneof("kind")
    if field is None:
        raise FrameError("a frame of an unknown kind")
    if field == "append":
        return _decode_append(frame.append)
    if field == "appended" and frame.appended.next_index < 1:
        raise FrameError("there is no entry 0")
    kind = _KIND_OF_FIELD[field]
    _, names = _KINDS[kind]
    part = getattr(frame, field)
    return {"type": kind, **{key: getattr(part, name) for key, name in names.items()}}


def roster_in(content: bytes) -> Roster | None:
    """Return the roster in a field of a frame or a Hello. Raises FrameError."""
    try:
        return decode_roster(content)
    except msgspec.DecodeError as failure:
        raise FrameError("not a roster") from failure


def _encode_append(message: Message, append: pb.AppendEntries) -> None:
    append.term = message["term"]
    append.commit_index = message["commit_index"]
    append.last_index = message["last_index"]
    append.round = message["round"]
    for names in message.get("members", ()):
        append.members.add(names=sorted(names))
    append.roster = encode_roster(message.get("roster"))
    if "serialized" in message:
        append.snapshot.CopyFrom(message["serialized"])
        return
    append.prev_index = message["prevLogIdx"]
    append.prev_term = message["prevLogTerm"]
    append.entries.extend(
        pb.Entry(term=term, command=command) for command, _, term in message["entries"]
    )


def _decode_append(append: pb.AppendEntries) -> Message:
    message: Message = {
        "type": "append_entries",
        "term": append.term,
        "commit_index": append.commit_index,
        "last_index": append.last_index,
        "round": append.round,
    }
    if append.members:
        if not all(each.names for each in append.members):
            raise FrameError("an empty list of members")
        message["members"] = tuple(frozenset(each.names) for each in append.members)
    if append.roster:
        message["roster"] = roster_in(append.roster)
    if append.HasField("snapshot"):
        return {**message, "serialized": append.snapshot}
    if append.prev_index < 1 or any(not entry.command for entry in append.entries):
        raise FrameError("entries without a predecessor or without a command")
    entries: list[Entry] = [
        (entry.command, index, entry.term)
        for index, entry in enumerate(append.entries, append.prev_index + 1)
    ]
    return {
        **message,
        "prevLogIdx": append.prev_index,
        "prevLogTerm": append.prev_term,
        "entries": entries,
    }
