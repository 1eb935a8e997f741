"""Seals and opens messages and the values of tasks. No I/O.

The broker is not trusted here. The signed head says what an envelope is and where it belongs, and
each reader compares this with the place where it has found the envelope. envelope.py has the
cryptography, and docs/design/encryption.md the rules and their reasons.
"""

import base64
import hashlib
import hmac
import os
import secrets
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from mq9.client.data.message import Capability, Message
from mq9.client.data.missing_keys import NO_KEYS
from mq9.client.data.reference import FILES, OBJECT, Reference, read_reference
from mq9.client.data.values import TYPE
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, error
from mq9.protocol.address import public_address
from mq9.protocol.input_digest import DIGEST_BYTES, DIGEST_HEADER, DIGESTS_MAX, input_digest

if TYPE_CHECKING:
    from mq9.client.data.keys import Key, Keyring

SEALED: Final = "mq9-sealed"  # The header of a sealed message.
VALUE: Final = "$sealed"  # The only key of a sealed value.
VERSION: Final = "1"
_DIGEST_KEY_LABEL: Final = b"mq9-input-1"

# With these headers, the broker would need to read the message, or could give it to another agent.
_EXCLUDED: Final = ("mq9-context", "mq9-alternatives", "mq9-capability")
# The broker has copied a message with one of these headers from the mailbox that it names. The
# first one counts.
_ORIGINS: Final = ("mq9-to", "mq9-dead-letter-from")
# An opened message does not have these headers of the broker.
_NOT_SIGNED: Final = (SEALED, TYPE, OBJECT, FILES, "mq9-context")


class Head(msgspec.Struct, frozen=True, omit_defaults=True):
    """What the sender says about an envelope.

    `re` is the `id` of the envelope that this one refers to.
    """

    id: str
    time: int
    to: str
    kind: str
    re: str = ""
    type: str = ""  # The `mq9-type` of a message.
    caller: str = ""  # For a snapshot or a step, the agent that has submitted the task.
    object: bool = False  # The body is a reference, with the key of its parts.
    files: bool = False  # The value contains such references.
    root: str = ""  # For a subtask, the id and the caller of the topmost sealed task: "ID NAME".

    @property
    def root_caller(self) -> str:
        """The agent that may answer the questions of a subtask, besides its parent."""
        return self.root.partition(" ")[2]


class Opened(NamedTuple):
    """The content of an envelope, and the agent that has signed it."""

    sender: str
    head: Head
    body: bytes
    key_ids: tuple[str, str]  # The key that it is sealed for, and the key that has signed it.


class TaskSeal(NamedTuple):
    """What the values of a sealed task belong to: its first message, and the other agent."""

    address: str
    id: str
    agent: str


def new_id(msg_id: str | None = None) -> str:
    """Return the id of an envelope.

    A caller that submits again with the same `msg_id` gets the same one, as it gets the same task.
    """
    return hashlib.sha256(msg_id.encode()).hexdigest()[:32] if msg_id else secrets.token_hex(16)


def stored_name(sealed_id: str, name: str) -> str:
    """Return the name of a step or a signal as the broker gets it.

    `sealed_id` is that of the first message; empty if it is plain.
    """
    return hashlib.sha256(f"{sealed_id}\n{name}".encode()).hexdigest()[:32] if sealed_id else name


def signed_address(address: str) -> str:
    """Return an address as a head contains it.

    It has neither the owner token nor the cluster, whose name a reader does not know.
    """
    return public_address(address).partition("@")[0]


def new_head(kind: str, address: str, envelope_id: str, re: str = "", caller: str = "") -> Head:
    """Return the head of an envelope that is made now."""
    return Head(
        envelope_id, time.time_ns() // 1_000_000, signed_address(address), kind, re, caller=caller
    )


def header(headers: Mapping[str, str], name: str) -> str | None:
    """Return the value of the header with this lowercase name, whatever case the header has."""
    return next((value for each, value in headers.items() if each.lower() == name), None)


def is_sealed_value(value: object) -> bool:
    """Whether a value of a task has the form that `Sealer.seal_value` returns."""
    return isinstance(value, dict) and len(value) == 1 and isinstance(value.get(VALUE), str)


def refusal(message: Message, *, sealed_only: bool) -> str:
    """Return why the program must not get a message, or "" if it may."""
    if message.seal_error:
        return f"NOT_SEALED: {message.seal_error}"
    if sealed_only and not message.sender:
        return "NOT_SEALED: this reader accepts only sealed messages"
    return ""


class Sealer:
    """Seals and opens with the keys of one client.

    Without keys, it opens nothing and imports no cryptography.
    """

    def __init__(
        self,
        key: str | os.PathLike[str] | None,
        agents: str | os.PathLike[str] | None,
        tenant: str | None = None,
    ) -> None:
        # The headers of copies have the tenant's prefix, and signed addresses do not.
        self._prefix = f"{tenant}." if tenant else ""
        sources = (
            os.fspath(key or os.environ.get("MQ9_KEY", "")),
            os.fspath(agents or os.environ.get("MQ9_AGENTS", "")),
        )

        self._keys: Keyring | None = None
        if any(sources):
            from mq9.client.data import keys  # noqa: PLC0415  # needs cryptography

            self._keys = keys.Keyring(*sources)

    def forget_keys(self) -> None:
        """Open nothing any more: for programs that copy messages, and must keep them sealed."""
        self._keys = None

    def require_keys(self) -> Keyring:
        """Return the keys of the client. Raises NO_KEY if it has none of its own."""
        if self._keys is None or not self._keys.own:
            raise error(
                "NO_KEY",
                reason="the client has none: set `key` or MQ9_KEY to a file from `mq9 key new`",
            )
        return self._keys

    @property
    def own_name(self) -> str:
        return self.require_keys().own[0].name

    def recipient(self, name: str) -> Key:
        """Return the newest key of an agent. Raises NO_KEY."""
        key = self.require_keys().by_name.get(name)
        if key is None:
            from mq9.client.data.keys import may_be_key  # noqa: PLC0415  # needs cryptography

            agent = "this name, which looks like a key" if may_be_key(str(name)) else repr(name)
            raise error(
                "NO_KEY",
                reason=f"the list of agents (`agents` or MQ9_AGENTS) has no line for {agent}",
            )
        return key

    def knows(self, name: str) -> bool:
        """Whether the client can seal for this agent."""
        return self._keys is not None and name in self._keys.by_name

    def is_outdated(self, opened: Opened) -> bool:
        """Whether a value of this agent for itself needs an older key than a new value would."""
        own, current = [each.id for each in self.require_keys().own], self.recipient(self.own_name)
        return current.id in own and not set(opened.key_ids) <= set(own[own.index(current.id) :])

    def name_of(self, key_id: str) -> str:
        """Return the agent that has this key. Raises NO_KEY."""
        name = next(
            (each.name for each in self.require_keys().by_public.values() if each.id == key_id),
            None,
        )
        if name is None:
            raise error(
                "NO_KEY",
                reason=(
                    f"the list of agents (`agents` or MQ9_AGENTS) has no line with the key {key_id}"
                ),
            )
        return name

    def _seal(self, name: str, head: Head, body: bytes) -> tuple[str, bytes]:
        """Return the label, which names the version and the key, and the envelope."""
        recipient = self.recipient(name)
        from mq9.client.data.envelope import seal  # noqa: PLC0415  # needs cryptography

        encoded = msgspec.json.encode(head, enc_hook=str)  # An address can be a Mailbox.
        if len(encoded) > 0xFFFF:
            raise error(
                "INVALID_REQUEST", reason="the address or the type of the message is too long"
            )
        keys = self.require_keys()
        # A conversation outlives keys, so each of its entries depends on only one.
        signer = recipient if head.kind == "history" and recipient.id in keys.private_keys else None
        return f"{VERSION} {recipient.id}", seal(keys, recipient, encoded, body, signer)

    def open(self, label: str, envelope: bytes) -> Opened:
        """Open an envelope, without checking where it belongs. Raises NOT_SEALED."""
        version, _, key_id = label.partition(" ")
        if version != VERSION:
            raise error("NOT_SEALED", reason="this client does not know its version")
        if self._keys is None:
            raise error("NOT_SEALED", reason=NO_KEYS)
        from mq9.client.data.envelope import unseal  # noqa: PLC0415  # needs cryptography

        sender, head, body = unseal(self._keys, key_id, envelope)
        try:
            return Opened(
                sender.name, msgspec.json.decode(head, type=Head), body, (key_id, sender.id)
            )
        except ValueError, RecursionError:
            raise error("NOT_SEALED", reason="its head is invalid") from None

    # --- Messages ---------------------------------------------------------------------------------

    def seal_message(
        self, name: str, head: Head, payload: bytes, headers: Mapping[str, str]
    ) -> tuple[bytes, dict[str, str]]:
        """Return the payload and the headers for the broker.

        The type of the value moves into the head.
        """
        for excluded in _EXCLUDED:
            if header(headers, excluded) is not None:
                what = (
                    Capability.__name__
                    if excluded == "mq9-capability"
                    else excluded.removeprefix("mq9-")
                )
                raise error("INVALID_REQUEST", reason=f"`seal_for` and `{what}` exclude each other")
        # These headers stay readable, so that the broker keeps their objects.
        stored = {each: text for each in (OBJECT, FILES) if (text := header(headers, each))}
        head = msgspec.structs.replace(
            head, type=header(headers, TYPE) or "", object=OBJECT in stored, files=FILES in stored
        )
        label, envelope = self._seal(name, head, payload)
        sealed_headers = {**_other_headers(headers), **stored, SEALED: label}
        # Only a msg_id that the program has chosen gives the envelope its id.
        opens_task = header(headers, "mq9-task") == "new"
        if opens_task and head.id == new_id(header(headers, "mq9-msg-id")):
            digest = input_digest(payload, head.type, has_references=bool(stored))
            sealed_headers[DIGEST_HEADER] = self.keyed_digests(head.id, digest)
        return envelope, sealed_headers

    def keyed_digests(self, sealed_id: str, digest: bytes) -> str:
        """Return the digest of an input in a form with which the broker cannot test a guess.

        There is one for each own key, so that a repetition still fits during a rotation.
        """
        signed = sealed_id.encode() + digest
        own = self.require_keys().own[:DIGESTS_MAX]
        keys = [hashlib.sha256(_DIGEST_KEY_LABEL + each.secret).digest() for each in own]
        return ",".join(hmac.digest(key, signed, "sha256")[:DIGEST_BYTES].hex() for key in keys)

    def open_message(self, message: Message, address: str, *, has_group: bool) -> None:
        """Replace the payload of a sealed message by its content.

        If that fails, set `seal_error` and change nothing else.
        """
        label = header(message.headers, SEALED)
        if label is None:
            return
        origin = next(
            (value for name in _ORIGINS if (value := header(message.headers, name)) is not None),
            None,
        )
        try:
            _check(
                origin is None or not has_group,
                "it is a copy from another mailbox, which only readers without a group open",
            )
            sender, head, body, _ = self.open(label, message.payload)
            _check(head.kind in ("message", "answer"), "it is not a message")
            names = (head.to,) if origin is None else (head.to, self._prefix + head.to)
            _check(
                signed_address(address if origin is None else origin) in names,
                "it was sent to another address",
            )
            stored = {OBJECT: _sealed_reference(body).header} if head.object else {}
        except Mq9Error as failure:
            message.seal_error = failure.text.partition(": ")[2]
            return
        if head.files:
            stored[FILES] = "sealed"
        message.payload = body
        message.sender = sender
        message.sealed_id = head.id
        message._head = head  # noqa: SLF001
        message.headers = {
            **_other_headers(message.headers),
            **({TYPE: head.type} if head.type else {}),
            **stored,
        }

    # --- Values of tasks --------------------------------------------------------------------------

    def seal_value(self, name: str, head: Head, json: bytes) -> dict[str, str]:
        """Return a result, an event or a snapshot as the broker gets it."""
        label, envelope = self._seal(name, head, json)
        return {VALUE: f"{label} {base64.b64encode(envelope).decode()}"}

    def open_value(self, value: Any, kind: str, task: TaskSeal) -> tuple[Any, Head]:
        """Return the value, if `task.agent` has sealed it as this kind for this task.

        An empty `task.id` is any task at the address.
        """
        content, opened = self.open_task_value(value, kind, task)
        return content, opened.head

    def open_question(self, value: Any, root: TaskSeal) -> tuple[Any, Opened]:
        """Return a question, if a known agent has sealed it in a subtask of `root`."""
        content, opened = self._open_json(value, "question")
        is_expected = (opened.head.kind, opened.head.re) == ("question", root.id)
        _check(is_expected, "the question belongs to another task")
        return content, opened

    def _open_json(self, value: Any, kind: str) -> tuple[Any, Opened]:
        _check(is_sealed_value(value), f"the {kind} of a sealed task is missing or plain")
        label, _, text = value[VALUE].rpartition(" ")
        try:
            opened = self.open(label, base64.b64decode(text, validate=True))
            return exact_json.decode(opened.body), opened
        except ValueError, RecursionError:
            raise error("NOT_SEALED", reason=f"the {kind} is altered") from None

    def open_task_value(self, value: Any, kind: str, task: TaskSeal) -> tuple[Any, Opened]:
        """Like `open_value`, but return all that is known of the envelope."""
        content, opened = self._open_json(value, kind)
        sender, head, body, _ = opened
        is_expected = (sender, head.kind, head.to, head.re) == (
            task.agent,
            kind,
            signed_address(task.address),
            task.id or head.re,
        )
        _check(is_expected, f"the {kind} belongs to another task, or is from another agent")
        if head.object:
            _sealed_reference(body)
        return content, opened


def _sealed_reference(body: bytes) -> Reference:
    try:
        reference = read_reference(body)
    except Mq9Error:
        raise error("NOT_SEALED", reason="its reference is invalid") from None
    _check(bool(reference.key), "its reference is invalid")
    return reference


def _other_headers(headers: Mapping[str, str]) -> dict[str, str]:
    return {name: value for name, value in headers.items() if name.lower() not in _NOT_SIGNED}


def _check(condition: bool, reason: str) -> None:
    if not condition:
        raise error("NOT_SEALED", reason=reason)
