"""MAILBOX.CREATE: create a mailbox with a chosen name, or a private one with a random address.

A chosen address can be taken in three ways. An existing mailbox is opened if the request permits
that. A *provisional* mailbox, which the broker has created, gets its definition and keeps its
messages. And an agent's registration *reserves* an address for the owner of that agent
(agent_mailboxes.py).
"""

import hmac
from functools import partial
from typing import Any

import msgspec
from msgspec import UNSET

from broker_node.base.callbacks import Done
from broker_node.commands.agent_mailboxes import find_reservation
from broker_node.commands.delivery_options import with_options
from broker_node.commands.matching_options import check_options, check_storage
from broker_node.commands.request import Request
from broker_node.mailbox.model import FOREVER, RETENTIONS, UNTIL_FULL, Definition, Mailbox
from broker_node.partitions.partition import Partition
from broker_node.registry.clients import MailboxOwner
from mq9.access.tenants import check_agent
from mq9.common.base.clock import shown_ms
from mq9.common.config import limits
from mq9.errors import Mq9Error, error
from mq9.protocol.address import (
    check_address,
    check_public_address,
    check_token,
    hash_token,
    new_secret,
)
from mq9.protocol.agent_names import clean_name
from mq9.protocol.requests import CreateRequest, create_decoder, decode


def handle(request: Request) -> None:
    """Reply: `{error, mail_address, mail_id, is_new, ttl, expires_at}`, once it is durable.

    A body with `public` belongs to the v1 dialect. There, an existing mailbox is a success, and a
    success has no `error`.
    """
    partition = request.partition
    body = decode(create_decoder, request.payload)
    request.is_v1 = request.is_v1 or body.public is not UNSET
    address, token = _address(partition, body)
    if request.event is not None:
        request.event.target = address
    mailbox = None if body.name is None else partition.mailboxes.lookup(address)
    is_defined = mailbox is not None and not mailbox.definition.is_provisional
    if body.name is None or is_defined:
        _create(request, body, address, token, is_agent_name=False, reservation=None)
    else:
        find_reservation(request, address, partial(_create, request, body, address, token))


def _create(
    request: Request,
    body: CreateRequest,
    address: bytes,
    token: bytes,
    is_agent_name: bool,
    reservation: MailboxOwner | None,
) -> None:
    """Create the mailbox, or open an existing one. See `find_reservation` for the last two."""
    partition = request.partition
    if is_agent_name:
        _check_agent_name(request, body, address)
    mailbox = partition.mailboxes.lookup(address)
    owner_hash, agent = hash_token(token), _agent(body)
    _check_tenants(request, agent, mailbox, (address.decode(), body.dead_letter or ""))
    present = mailbox.definition if mailbox is not None else reservation
    if present is not None:
        _check_owner(request, address, present.owner_hash, owner_hash)
        owner_hash = present.owner_hash or owner_hash
    elif body.name is not None:
        # A reserved address is not checked, because earlier releases let agents have other ones.
        _check_new_address(request, body, address)
    is_new = mailbox is None or mailbox.definition.is_provisional

    def definition() -> Definition:
        is_owner = bool(token) and hmac.compare_digest(hash_token(token), owner_hash)
        plain = msgspec.structs.replace(
            _definition(request, body, owner_hash), is_agent_name=is_agent_name
        )
        return with_options(plain, request, body, address, is_owner=is_owner)

    def on_durable(failure: Mq9Error | None) -> None:
        assert mailbox is not None
        request.finish(failure, _reply(request, mailbox, token, is_new=is_new))

    with partition.durable.commit.atomic():
        if mailbox is None:
            mailbox = partition.mailboxes.create(address, definition(), on_durable, request.account)
        elif is_new:
            if body.must_match:
                check_storage(body, mailbox)
            partition.mailboxes.redefine(mailbox, definition(), on_durable)
        else:
            _open_existing(request, body, mailbox, on_durable)
        request.record(_reply(request, mailbox, token, is_new=is_new), mailbox)


def _check_owner(request: Request, address: bytes, present_hash: bytes, owner_hash: bytes) -> None:
    """Raise MAILBOX_EXISTS if the mailbox, or an agent's reservation, belongs to another client."""
    has_grant = request.owner_hash is None  # A grant replaces the owner token.
    if not (has_grant or hmac.compare_digest(present_hash, owner_hash)):
        raise error("MAILBOX_EXISTS", name=address.decode())


def _open_existing(
    request: Request, body: CreateRequest, mailbox: Mailbox, on_durable: Done
) -> None:
    """Open an existing mailbox. It stays as it is, except that it can get its first agent."""
    agent, present = _agent(body), mailbox.definition
    may_exist = body.exist_ok or request.is_v1
    is_of_other_agent = agent and present.agent not in ("", agent)
    if not may_exist or is_of_other_agent:
        raise error("MAILBOX_EXISTS", name=mailbox.address.decode())
    if body.must_match:
        check_options(body, mailbox)
    if agent and not present.agent:
        request.partition.mailboxes.redefine(
            mailbox, msgspec.structs.replace(present, agent=agent), on_durable
        )
    elif mailbox.staged_ops:  # Another client's CREATE may not be durable yet.
        mailbox.backend.commit.then(on_durable)
    else:
        on_durable(None)


def _check_agent_name(request: Request, body: CreateRequest, address: bytes) -> None:
    """Raise MAILBOX_EXISTS for the name of an agent, unless a separate mailbox is possible.

    docs/design/routing.md#names has the rule.
    """
    exists = error("MAILBOX_EXISTS", name=f"{address.decode()} (the name of an agent)")
    may_exist = body.exist_ok or request.is_v1
    if not may_exist:
        raise exists
    try:
        _check_new_address(request, body, address)
    except Mq9Error:
        raise exists from None


def _check_new_address(request: Request, body: CreateRequest, address: bytes) -> None:
    if body.public:
        check_public_address(address)
    else:
        check_address(address, request.partition.settings.naming)


def _check_tenants(
    request: Request, agent: str, existing: Mailbox | None, addresses: tuple[str, str]
) -> None:
    """Raise FORBIDDEN if the agent's name would put one of its mailboxes into a tenant.

    An agent that has the mailbox already may keep it.
    """
    if agent and (existing is None or existing.definition.agent != agent):
        check_agent(agent, {request.broker.access.tenant_at(each) for each in addresses} - {""})


def _reply(request: Request, mailbox: Mailbox, token: bytes, *, is_new: bool) -> bytes:
    definition = mailbox.definition
    has_token = bool(token) and mailbox.is_owner(hash_token(token))
    address = (b"%b~%b" % (mailbox.address, token) if has_token else mailbox.address).decode()
    reply: dict[str, Any] = {} if request.is_v1 else {"error": ""}
    reply |= {
        "mail_address": address,
        "mail_id": address,
        "is_new": is_new,
        "ttl": definition.ttl_s,
        "expires_at": shown_ms(request.partition.clock, definition.expires_ms) // 1000,
    }
    if definition.is_agent_name:
        reply["is_agent_name"] = True
    return msgspec.json.encode(reply)


def _address(partition: Partition, body: CreateRequest) -> tuple[bytes, bytes]:
    """Return the public address and the owner token. A client may choose both, as `name~TOKEN`."""
    if body.name is None:
        return partition.mailboxes.unused_address(), new_secret()
    name, separator, token = body.name.encode().partition(b"~")
    if separator:
        check_token(token)
    elif body.private:
        token = new_secret()
    return name, token


def _definition(request: Request, body: CreateRequest, owner_hash: bytes) -> Definition:
    """Validate the body, and return the definition without the options for delivery."""
    partition = request.partition
    ttl_s = body.ttl or partition.settings.default_ttl_s
    if not 0 <= ttl_s <= limits.TTL_S_MAX:
        raise error("INVALID_REQUEST", reason=f"ttl must be 0 to {limits.TTL_S_MAX} seconds")
    desc = body.desc or ""
    if len(desc.encode()) > limits.DESC_BYTES_MAX:
        raise error("INVALID_REQUEST", reason=f"desc is longer than {limits.DESC_BYTES_MAX} bytes")
    if body.storage not in (None, "", "memory", "disk", "lmdb", "archive"):
        raise error("INVALID_REQUEST", reason="storage must be memory, disk or archive")
    task_keep_s = parse_task_keep(body.task_keep)
    check_retention(body.retention, has_archive=body.storage == "archive")
    if not 0 <= (body.group_keep or 0) <= limits.TTL_S_MAX:
        raise error("INVALID_REQUEST", reason=f"group_keep must be 0 to {limits.TTL_S_MAX} seconds")
    now_ms = partition.clock.wall_ms()
    return Definition(
        mailbox=0,
        created_ms=now_ms,
        ttl_s=ttl_s,
        expires_ms=now_ms + ttl_s * 1000 if ttl_s else 0,
        desc=desc,
        public=body.public is True,
        memory=body.storage == "memory",
        owner_hash=owner_hash,
        task_keep_s=task_keep_s,
        archive=body.storage == "archive",
        retention=body.retention or UNTIL_FULL,
        group_keep_s=body.group_keep or 0,
        agent=_agent(body),
    )


def _agent(body: CreateRequest) -> str:
    name = clean_name(body.agent or "")
    if len(name.encode()) > limits.AGENT_NAME_BYTES_MAX:
        raise error(
            "INVALID_REQUEST", reason=f"agent is longer than {limits.AGENT_NAME_BYTES_MAX} bytes"
        )
    return name


def parse_task_keep(seconds: object) -> int:
    """Return `task_keep` in seconds, or 0 for the default. Raises INVALID_REQUEST."""
    seconds = seconds or 0
    if type(seconds) is not int or not 0 <= seconds <= limits.TTL_S_MAX:
        raise error("INVALID_REQUEST", reason=f"task_keep must be 0 to {limits.TTL_S_MAX} seconds")
    return seconds


def check_retention(retention: object, *, has_archive: bool) -> None:
    """Raise INVALID_REQUEST unless the retention is known, and fits the kind of storage."""
    if retention and retention not in RETENTIONS:
        raise error("INVALID_REQUEST", reason=f"retention must be {', '.join(RETENTIONS)}")
    if retention and has_archive and retention != FOREVER:
        raise error(
            "INVALID_REQUEST",
            reason="a mailbox with an archive keeps its messages: retention can only be forever",
        )
