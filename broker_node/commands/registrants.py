"""Collects what the registry must know about the client that changes an agent."""

from contextlib import suppress
from hashlib import blake2s
from typing import Final

from broker_node.access.rules.policy import ANONYMOUS
from broker_node.access.rules.principal import OPERATOR_NAME
from broker_node.base.callbacks import ignore_result
from broker_node.commands.request import Permission, Request
from broker_node.registry.clients import Registrant
from broker_node.registry.pulses import Renewal
from broker_node.registry.requests import AgentBody, parse_agent
from broker_node.registry.roster import label_in
from mq9.access.tenants import NO_TENANT, Names, first_word
from mq9.common.config.limits import AGENT_LEASE_CHARS_MAX, AGENT_LEASE_CHARS_MIN
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import LEASE_HEADER, TEMPORARY_HEADER
from mq9.protocol.headers import value

# The broker of the client sets this header if it has added a tenant's prefix to the agent's name.
PREFIXED: Final = "mq9-prefixed"


def names_of(request: Request) -> Names:
    """Return the mapping of the tenant that has prefixed the agent's name, or NO_TENANT.

    The tenant is taken from the name, so a client that writes the header cannot choose another.
    """
    if not value(request.header, PREFIXED):
        return NO_TENANT
    name = parse_agent(request.payload, name_only=True).name
    names = request.broker.access.names_of(first_word(name))
    return names if name.startswith(names.prefix) else NO_TENANT


def lease_key(request: Request, lease_id: str) -> bytes:
    """Return what brokers store and send in place of a lease's id. Raises INVALID_REQUEST.

    The key includes the user, so that the same id gives each user another key.
    """
    if not AGENT_LEASE_CHARS_MIN <= len(lease_id) <= AGENT_LEASE_CHARS_MAX:
        raise error(
            "INVALID_REQUEST",
            reason=f"a lease needs {AGENT_LEASE_CHARS_MIN} to {AGENT_LEASE_CHARS_MAX} characters",
        )
    user = request.author.name if request.author is not None else ""
    return blake2s(f"{len(user)} {user}{lease_id}".encode(), digest_size=16).digest()


def tie_to_connection(request: Request, key: bytes) -> str:
    """Tell all leaders when a lease's connection ends. Returns the connection's id."""
    broker, account = request.broker, request.account.name
    connection = f"{broker.run_id} {request.client.id}"

    def on_lost() -> None:
        if not broker.is_closed:
            with suppress(Mq9Error):  # Then the missing heartbeats show the end.
                closed = Renewal(key, connection=connection, is_closed=True)
                broker.cluster.keep_alive(closed, account, ignore_result)

    if request.client.presence.is_connected:
        request.client.presence.on_lost = on_lost
    return connection


def lease_fields(request: Request, body: AgentBody, client: Registrant) -> dict[str, bool]:
    """After a REGISTER or REPORT, tie its lease to the connection, and return reply fields."""
    is_leased = request.broker.registry.liveness.is_leased(
        body.name, label_in(body.fields, "instance"), client.lease_key
    )
    if not is_leased:
        return {}
    tie_to_connection(request, client.lease_key)
    return {"leased": True}


def record_if_named(request: Request) -> None:
    """Record the success of a REPORT or UNREGISTER that the registry has accepted.

    Without a name, other brokers may still be searching for the agent, so the outcome is open.
    """
    if request.execution is not None and parse_agent(request.payload, name_only=True).has_name:
        request.record()


def is_temporary(request: Request) -> bool:
    """Return whether a REGISTER is for a temporary agent. Raises INVALID_HEADER."""
    given = value(request.header, TEMPORARY_HEADER)
    if given in (b"", b"0"):
        return False
    if given != b"1":
        raise error("INVALID_HEADER", name=TEMPORARY_HEADER, reason="neither 1 nor 0")
    return True


def registrant_of(request: Request) -> Registrant:
    """Describe the client for the registry. It may be connected to another broker."""
    control, author = request.broker.access, request.author

    def has_grant(mailbox: str) -> bool:
        access = control.access_of_requester(author)
        if access is None:
            return author is not None and author.name == OPERATOR_NAME
        return any(
            access.decide(each, mailbox.encode()).is_permitted
            for each in (Permission.MANAGE, Permission.RECEIVE)
        )

    is_granted = request.owner_hash is None  # A grant has replaced the owner token: see gate.py.
    lease_id = value(request.header, LEASE_HEADER).decode(errors="replace")
    return Registrant(
        presence=request.client.presence,
        account=request.account.name,
        may_create=is_granted or control.policy is None,
        is_granted=is_granted,
        is_user=author is not None and author.name != ANONYMOUS.principal.name,
        has_grant=has_grant,
        names=names_of(request),
        lease_key=lease_key(request, lease_id) if lease_id else b"",
    )
