"""What the registry must know of the client that changes an agent."""

from __future__ import annotations

from typing import Final

from broker_node.commands.request import Permission, Request
from broker_node.registry.clients import Registrant
from broker_node.registry.requests import parse_agent
from mq9.access.policy import ANONYMOUS
from mq9.access.principal import OPERATOR_NAME
from mq9.access.tenants import NO_TENANT, Names, first_word
from mq9.features import TENANT_ADDRESSES
from mq9.protocol.headers import value

PREFIXED: Final = "mq9-prefixed"  # a header: the broker of the client has added the prefix of a tenant to the name of the agent


def names_of(request: Request) -> Names:
    """The mapping that has made the name of the agent. A client that writes the header cannot choose another prefix."""
    if request.broker.feature_level < TENANT_ADDRESSES or not value(request.header, PREFIXED):
        return NO_TENANT
    name = parse_agent(request.payload, name_only=True).name
    names = request.broker.access.names_of(first_word(name))
    return names if name.startswith(names.prefix) else NO_TENANT


def registrant_of(request: Request) -> Registrant:
    """On the leader of the agent, where the client may be that of another broker."""
    control, author = request.broker.access, request.author

    def has_grant(mailbox: str) -> bool:
        access = control.access_of_author(author)
        if access is None:
            return author is not None and author.name == OPERATOR_NAME
        return any(access.decide(each, mailbox.encode()).is_permitted for each in (Permission.MANAGE, Permission.RECEIVE))

    is_granted = request.owner_hash is None
    return Registrant(
        presence=request.client.presence,
        account=request.account.name,
        may_create=is_granted or control.policy is None,
        is_granted=is_granted,
        is_user=author is not None and author.name != ANONYMOUS.principal.name,
        has_grant=has_grant,
        names=names_of(request),
    )
