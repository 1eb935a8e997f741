"""TASK.TOKEN.{address}.{task}: issue a token with which a web page reads or answers a task.

A token is the address of the mailbox, a dot, and the encrypted `Permit`, both in base64. Each
mailbox has its own key, in one row, and nothing is stored for a single token. So only the leader of
the mailbox can open a token. The broker of a page asks it with `$HTTP.TOKEN.{address}`, which no
client can send.

docs/design/access.md#task-tokens has the reasons.
"""

import base64
import secrets
from functools import partial
from typing import Final

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from broker_node.core import (
    Author,
    Command,
    Mailbox,
    Need,
    Permission,
    Repeat,
    Request,
    Route,
    Scope,
    StepRow,
    Table,
    id_in,
    read_row,
    stage_rows,
    step_key,
    verified_payload,
    with_checksum,
)
from mq9.common.config.limits import TOKEN_TTL_S, TOKEN_TTL_S_MAX
from mq9.errors import Mq9Error, NotFound, error
from mq9.nats.frames import Publish
from mq9.nats.subjects import is_valid_publication
from mq9.protocol.replies import success
from mq9.protocol.requests import decode

_OPEN: Final = b"$HTTP.TOKEN."
_NONCE_BYTES: Final = 12
_KEY_BYTES: Final = 32


class Permit(msgspec.Struct, array_like=True):
    """What a token permits. The page has the grants that its `author` has at each moment."""

    task: str
    may_answer: bool
    expires_ms: int
    author: Author | None
    is_typed: bool = False  # the page gets all types of live output


class _TokenRequest(msgspec.Struct, forbid_unknown_fields=True):
    ttl_ms: int | None = None
    may_answer: bool | None = None
    typed: bool | None = None


class Opened(msgspec.Struct):
    """The reply to the request from `opening_request`."""

    permit: Permit


_decoder: Final = msgspec.json.Decoder(_TokenRequest)


def invalid_token() -> Mq9Error:
    """Return the same error for each cause, so that a stranger learns nothing about mailboxes."""
    return error("FORBIDDEN", reason="the token of the task is not valid")


def handle(request: Request) -> None:
    """Issue a token once the mailbox's key is durable. Reply: `{error, token, expires_ms}`."""
    body = decode(_decoder, request.payload)
    partition = request.partition
    mailbox = request.mailbox()
    task = id_in(request.argument)
    ttl_ms = TOKEN_TTL_S * 1000 if body.ttl_ms is None else body.ttl_ms
    if not 1 <= ttl_ms <= TOKEN_TTL_S_MAX * 1000:
        raise error(
            "INVALID_REQUEST",
            reason=f"ttl_ms must be from 1 to {TOKEN_TTL_S_MAX * 1000}; it is {ttl_ms}",
        )
    partition.tasks.get(mailbox, task)  # This raises an error if the task does not exist.
    refusal = request.refusal([Need("send", mailbox.address)])
    if refusal is not None:
        raise error("FORBIDDEN", reason=f"{refusal.reason}; a page does not get the owner token")
    permit = Permit(
        task=task.decode(),
        may_answer=bool(body.may_answer),
        expires_ms=partition.clock.real_ms() + ttl_ms,
        author=request.author,
        is_typed=bool(body.typed),
    )
    if _cipher_of(mailbox) is None:
        key = _row_key(mailbox)
        stage_rows(
            mailbox, {(Table.STEP, key): with_checksum(key, secrets.token_bytes(_KEY_BYTES))}
        )
    partition.run_after_commit(
        mailbox, partial(_respond_with_token, request, mailbox, permit), request.fail
    )


def _respond_with_token(request: Request, mailbox: Mailbox, permit: Permit) -> None:
    cipher = _cipher_of(mailbox)
    nonce = secrets.token_bytes(_NONCE_BYTES)
    if cipher is None:
        raise error("UNAVAILABLE", reason="the key for the token is not stored")
    encrypted = nonce + cipher.encrypt(nonce, msgspec.msgpack.encode(permit), mailbox.address)
    token = f"{_to_base64(mailbox.address)}.{_to_base64(encrypted)}"
    request.respond(success(token=token, expires_ms=permit.expires_ms))


def opening_request(token: str) -> tuple[str, Publish]:
    """Return the address in a token, and the request that opens it. Raises FORBIDDEN."""
    try:
        address, encrypted = map(_from_base64, token.split("."))
        if is_valid_publication(address):
            return address.decode(), Publish(_OPEN + address, b"_INBOX.http", b"", encrypted)
    except ValueError:
        pass
    raise invalid_token()


def _open(request: Request) -> None:
    """Decrypt a token on the leader of its mailbox, and reply with `Opened`."""
    try:
        mailbox = request.mailbox()
        cipher = _cipher_of(mailbox)
        if cipher is None:
            raise invalid_token()
        nonce = request.payload[:_NONCE_BYTES]
        encrypted = request.payload[_NONCE_BYTES:]
        content = cipher.decrypt(nonce, encrypted, mailbox.address)
    except NotFound, InvalidTag, ValueError:
        raise invalid_token() from None
    request.respond(success(permit=msgspec.msgpack.decode(content, type=Permit)))


def _row_key(mailbox: Mailbox) -> bytes:
    return step_key(mailbox.id, StepRow.TOKEN_KEY, 0, 0)


def _cipher_of(mailbox: Mailbox) -> AESGCM | None:
    key = _row_key(mailbox)
    row = read_row(mailbox, Table.STEP, key)
    return None if row is None else AESGCM(verified_payload(key, row))


def _to_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def _from_base64(text: str) -> bytes:
    padding = "=" * (-len(text) % 4)
    return base64.b64decode(text + padding, altchars=b"-_", validate=True)


ISSUE: Final = Command(handle, Scope.ADDRESS_AND_ID, Permission.SEND, repeat=Repeat.ALWAYS)
_OPEN_COMMAND: Final = Command(_open, Scope.ADDRESS, None, repeat=Repeat.ALWAYS, name="HTTP.TOKEN")


def resolve(subject: bytes) -> Route | None:
    """Return the route of the request that opens a token, or None for another subject."""
    if not subject.startswith(_OPEN):
        return None
    return Route(subject, _OPEN_COMMAND, subject.removeprefix(_OPEN))
