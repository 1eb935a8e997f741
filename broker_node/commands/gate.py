"""The gate: decides which mailboxes a client's request may use.

Without access control, every client may use all of them. There are two entry points:

    authorize           checks the mailbox in the subject, and every other mailbox that gets a
                        message because of the request: as a session, as an alternative, or in
                        `sends`
    authorize_message   checks a mailbox that only the handler could find

Invariant: `Broker.process` runs no request that has not passed `authorize`. So a new command, or a
new way to send one, cannot leave the check out.

A grant replaces the owner token of a private mailbox. When a grant permits a request without a
token, the gate sets `request.owner_hash` to None, and the mailbox then asks for no token.

mailbox/writing/admission.py knows which grants the options of a message need. On the broker that
leads the mailbox, it later checks the content, and the messages that follow at a time when the
client may have disconnected.
"""

from functools import partial
from math import inf
from typing import Final

from broker_node.access.control import ClientAccess
from broker_node.access.rules.grants import Decision
from broker_node.commands.registrants import names_of
from broker_node.commands.request import Command, Permission, Request, Route, Scope, address_in
from broker_node.commands.routing.need import is_for_capability
from broker_node.commands.send_items import headers_block, payload_bytes
from broker_node.commands.visibility import AGENTS, visibility_of
from broker_node.mailbox.model import HIDDEN_PREFIX
from broker_node.mailbox.writing.admission import check_item, check_send, needs_grants, priority_in
from broker_node.pubsub.client import Client
from broker_node.registry.requests import parse_agent
from mq9.errors import RETRY_AFTER, Forbidden, Mq9Error, error
from mq9.protocol.address import public_address, split_token
from mq9.protocol.agent_names import hashed_address
from mq9.protocol.priority import NAMES, WORDS, tier_of
from mq9.protocol.requests import create_decoder, decode, sends_decoder, task_list_decoder

# For a tenant, these commands return only the mailboxes with its prefix.
_LISTING_COMMANDS: Final = ("MAILBOX.LS", "MAILBOX.WATCH", "TASK.FIND")


def authorize(request: Request, *, is_known: bool = False) -> None:
    """Mark the request as authorized, or raise FORBIDDEN.

    `is_known` says that the subject is in `ClientAccess.routes`: the client may always use it,
    because neither the time nor the message can change the decision. Then only the other
    mailboxes of the request are checked. A change of the access document empties that cache.
    """
    access = request.client.access
    if access is not None:
        try:
            _check_request(request, access, is_known=is_known)
        except Forbidden as refusal:
            may_have_several_messages = request.command.has_sends or needs_grants(request.header)
            is_rate_limited = RETRY_AFTER in refusal.fields
            if may_have_several_messages and is_rate_limited:
                _check_retry_can_succeed(request, access, is_known=is_known)
            raise
    request.is_authorized = True


def _check_request(request: Request, access: ClientAccess, *, is_known: bool) -> None:
    """Check the command itself, the options of its message, and its `sends`."""
    command, header, payload = request.command, request.header, request.payload
    if not is_known:
        _check_command(request, access)
    if header and command.permission is Permission.SEND and needs_grants(header):
        address = address_in(command.scope, request.argument)
        is_owner = bool(request.broker.route(request.subject).owner_hash)
        check_send(access, address, header, len(payload), is_owner=is_owner)
    # Shortcut: a body without the field needs no decoding. JSON can also spell the name of a field
    # with escapes, so a body with any backslash is decoded too.
    if command.has_sends and (b'"sends"' in payload or b"\\" in payload):
        _check_sends(request, access)


def _check_retry_can_succeed(request: Request, access: ClientAccess, *, is_known: bool) -> None:
    """Raise a final FORBIDDEN if the request would also fail at the start of a second.

    Workers repeat a report until the rate limit permits it. That would never end for a request
    that has more messages than the limit, or that also lacks a grant.
    """
    try:
        with access.with_unused_rates():
            _check_request(request, access, is_known=is_known)
    except Forbidden as refusal:
        if RETRY_AFTER not in refusal.fields:
            raise
        reason = f"the request has more messages than {access.author.name} may send in one second"
        raise error("FORBIDDEN", reason=reason) from None


def _check_sends(request: Request, access: ClientAccess) -> None:
    """Check the grants for the messages in `sends`.

    An item for a capability has no address yet. The leader checks it after it has chosen the
    mailbox (routing/items.py).
    """
    for item in decode(sends_decoder, request.payload).sends or ():
        if not is_for_capability(item):
            check_item(
                access,
                split_token(item.to.encode())[0],
                headers_block(item.headers),
                payload_bytes(item),
            )


def authorize_message(request: Request, address: bytes) -> None:
    """Raise FORBIDDEN if the client may not send the message of the request to this mailbox."""
    if request.client.access is not None:
        request.client.access.check_message(
            address, len(request.payload), priority_in(request.header)
        )


def _check_command(request: Request, access: ClientAccess) -> None:
    """Check the permission that the row of the command requires."""
    command = request.command
    if command.permission is None:
        return
    if command.name == "TASK.FIND" and _is_for_answerable(request):
        return  # The search checks the grant `send` for each mailbox, and needs no other one.
    if command.scope is Scope.IN_BODY:
        _check_create(request, access)
    elif command.scope is Scope.BROKER and command.grant_object == AGENTS:
        visibility_of(access)  # This raises FORBIDDEN unless the client may find some agents.
    elif request.prefix and command.name in _LISTING_COMMANDS:
        access.check(Permission.RECEIVE, f"{request.prefix}>".encode())
    else:
        _check_object(request, access, command.permission)


def _is_for_answerable(request: Request) -> bool:
    """Return whether a valid body of TASK.FIND asks for the questions of its client."""
    try:
        return bool(decode(task_list_decoder, request.payload).answerable)
    except Mq9Error:
        return False


def _check_object(request: Request, access: ClientAccess, needed: Permission) -> None:
    """Check a command that addresses one mailbox, one agent, or one object of the broker."""
    command, is_owner = request.command, bool(request.owner_hash)
    where = request.argument if command.scope is Scope.ADDRESS else _grant_object(request)
    decision = access.decide(needed, where, is_owner=is_owner)
    if where.startswith(HIDDEN_PREFIX):  # No grant opens the session of an MQTT client.
        raise access.forbidden(needed, where)

    is_permitted = decision.is_permitted
    # A conditional grant depends on the message. OBJECT.PUT has only one part of a file, so its
    # handler applies the conditions, to the size of the whole file.
    if decision.is_conditional and command.name != "OBJECT.PUT":
        is_permitted = access.is_message_permitted(
            decision, len(request.payload), _priority(request)
        )
    granted = needed
    if not is_permitted and command.is_for_receivers:
        granted = Permission.RECEIVE
        is_permitted = access.decide(granted, where, is_owner=is_owner).is_permitted
    if not is_permitted:
        if decision.is_conditional:
            size_bytes = len(request.payload)
            raise access.message_refusal(decision, needed, where, size_bytes, _priority(request))
        raise access.forbidden(needed, where)

    if command.is_long_poll:
        request.may_reply = partial(
            _is_still_permitted, request.client, granted, where, is_owner=is_owner
        )
    if not is_owner:
        request.owner_hash = None  # The grant replaces the owner token.
    if command.scope is Scope.AGENT:
        request.owner_hash = None if _manages_mailbox(request, access) else b""
    if _is_final(decision) and _is_reusable(command):
        access.remember(
            request.subject, Route(request.subject, command, request.argument, request.owner_hash)
        )


def _is_reusable(command: Command) -> bool:
    """Return whether the next request with the same subject can use the same decision.

    A long poll needs its own `may_reply`. An agent is named in the body, and not in the subject.
    A subject with an id is used only once.
    """
    return not command.is_long_poll and command.scope not in (Scope.AGENT, Scope.ADDRESS_AND_ID)


def remember_sends(access: ClientAccess, route: Route) -> None:
    """Add the route to `access.routes` if the client may always send with its subject.

    Otherwise, `authorize` decides about each message.
    """
    decision = access.decide(Permission.SEND, route.argument, is_owner=bool(route.owner_hash))
    is_always_permitted = decision.is_permitted and _is_final(decision)
    if is_always_permitted and not route.argument.startswith(HIDDEN_PREFIX):
        access.remember(route.subject, route)


def _is_final(decision: Decision) -> bool:
    """Return whether neither the time nor the message can change the decision."""
    return decision.valid_until_ms == inf and not decision.is_conditional


def _priority(request: Request) -> str:
    """Return the priority of the request's message. A v1 subject overrides the header."""
    if request.command.scope is Scope.ADDRESS_AND_PRIORITY:
        last_token = request.argument.rpartition(b".")[2]
        if last_token in WORDS:
            return NAMES[tier_of(last_token)]
    return priority_in(request.header)


def _is_still_permitted(
    client: Client, permission: Permission, where: bytes, *, is_owner: bool
) -> bool:
    """Check a long poll again, because the access document can change while it waits."""
    if client.access is None:
        return True
    return client.access.decide(permission, where, is_owner=is_owner).is_permitted


def _grant_object(request: Request) -> bytes:
    """Return what the command addresses, by the name that it has in grants."""
    command = request.command
    if command.scope is Scope.AGENT:
        agent_name = parse_agent(request.payload, name_only=True).name
        return b"%b.%b" % (command.grant_object, agent_name.encode())
    return command.grant_object or address_in(command.scope, request.argument)


def _check_create(request: Request, access: ClientAccess) -> None:
    """Check a MAILBOX.CREATE. delivery_options.py checks its mailbox for dead letters."""
    body = decode(create_decoder, request.payload)
    where = request.command.grant_object
    if body.name is not None:
        where = public_address(body.name).encode()
    if access.decide(Permission.MANAGE, where).is_permitted:
        request.owner_hash = None  # The grant replaces the owner token.
        return
    if body.name and body.agent and _is_own_address(access, where.decode(), body.agent):
        return
    raise access.forbidden(Permission.MANAGE, where)


def _manages_mailbox(request: Request, access: ClientAccess) -> bool:
    """Return whether a grant for the mailbox of an agent replaces the owner token."""
    try:
        body = parse_agent(request.payload, names=names_of(request))
        address = body.address(request.broker.settings.naming)
    except Mq9Error:
        return False  # The handler rejects the request, or needs no address.
    return access.decide(Permission.MANAGE, address.encode()).is_permitted


def _is_own_address(access: ClientAccess, address: str, agent: str) -> bool:
    """Return whether the address is the hashed name of an agent that the client may manage.

    Nobody else would choose such an address, so the client may create it without a grant of its
    own. Any other address could be a name that another user has chosen.
    """
    return (
        address == hashed_address(agent)
        and access.decide(Permission.MANAGE, b"$agents." + agent.encode()).is_permitted
    )
