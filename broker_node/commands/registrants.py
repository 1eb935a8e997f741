"""What the registry must know of the client that changes an agent."""

from __future__ import annotations

from broker_node.commands.request import Permission, Request
from broker_node.registry.clients import Registrant
from mq9.access.policy import ANONYMOUS
from mq9.access.principal import OPERATOR_NAME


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
    )
