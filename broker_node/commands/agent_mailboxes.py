"""Creates the mailbox of an agent that has registered an address without creating it.

An agent can register before it creates its mailbox, or never create it, and a mailbox can expire
before the registration does. But DISCOVER returns the agent, and other clients send to it. So a
command that finds no mailbox asks the registry whether the address belongs to an agent. An agent
that no client contacts gets no mailbox.

The registration also reserves the address: CREATE asks the registry too, so that no other client
gets the agent's mail (docs/design/routing.md#implicit-mailboxes).

In a cluster, the lookup is a request to all brokers, which only commands for missing mailboxes pay
for, and which the lookups of one iteration of the event loop share. If a broker does not reply,
CREATE ignores its agents, so that one failure does not block everyone. SEND gets UNAVAILABLE
instead, so the sender keeps the message. As soon as the mailbox exists, the commands and transfers
that still wait for their lookup run in their order, because later ones would overtake them.
"""

from collections.abc import Callable

from broker_node.access.rules.principal import Principal
from broker_node.base.callbacks import Done, ignore_result
from broker_node.commands.names import resolve
from broker_node.commands.request import Request, Scope, address_in
from broker_node.partitions.partition import Partition
from broker_node.registry.clients import MailboxOwner
from mq9.errors import Mq9Error, error
from mq9.protocol.agent_names import address_of


def create_missing(request: Request, run: Callable[[Request], None], reject: Done) -> bool:
    """Create the mailbox that the request did not find, and `run` the request again.

    Returns False if there is nothing to create: the command addresses no mailbox, or the mailbox
    exists and the client has no access to it. Otherwise it calls `run` or `reject`, immediately or
    when all brokers have replied. `reject` gets None if no agent has registered the address.
    """
    scope = request.command.scope
    if scope in {Scope.BROKER, Scope.AGENT, Scope.IN_BODY}:
        return False
    partition, address = request.partition, address_in(scope, request.argument)
    if partition.mailboxes.lookup(address) is not None:
        return False

    def resume() -> None:
        if request.client.presence.is_connected or not request.needs_client:
            run(request)

    def give_up(failure: Mq9Error | None) -> None:
        if partition.awaited.remove(address, resume):
            reject(failure)

    def on_owner(owner: MailboxOwner | None) -> None:
        if partition.awaited.has(address, resume):
            _create_if_owned(partition, address, owner, give_up)

    def on_unknown() -> None:
        # After MAILBOX_NOT_FOUND, the sender would drop its message. With MQTT 3.1.1, it would even
        # get a confirmation.
        reason = (
            "the mailbox does not exist, but some agents are out of reach and may own it, retry"
        )
        give_up(error("UNAVAILABLE", reason=reason))

    partition.awaited.add(address, resume)
    is_send = request.command.name == "MSG.SEND"
    try:
        request.broker.agents.find_mailbox_owner(
            address.decode("utf-8", "replace"), on_owner, on_unknown if is_send else None
        )
    except Mq9Error as failure:
        give_up(failure)
    return True


def _create_if_owned(
    partition: Partition, address: bytes, owner: MailboxOwner | None, give_up: Done
) -> None:
    """Create the mailbox of an agent and run the requests that wait for it, or call `give_up`."""
    try:
        partition.check_open()
        # A concurrent request may have created the mailbox by now.
        if partition.mailboxes.lookup(address) is None:
            if owner is None:
                give_up(None)
                return
            _create(partition, address, owner)
    except Mq9Error as failure:
        give_up(failure)
        return
    partition.awaited.resume(address)


def find_reservation(
    request: Request, address: bytes, create: Callable[[bool, MailboxOwner | None], None]
) -> None:
    """Find out who has a claim to a new address, and call `create(is_agent_name, owner)`.

    `is_agent_name` says that the address is a name, such as `support-triage`, that leads to another
    mailbox. `owner` is the agent that has registered the address, if there is one.
    """
    partition, name = request.partition, address.decode("utf-8", "replace")
    is_agent_name = False
    is_created = False

    def try_create(owner: MailboxOwner | None) -> None:
        nonlocal is_created
        try:
            partition.check_open()
            create(is_agent_name, owner)
        except Mq9Error as failure:
            request.fail(failure)
        else:
            is_created = True

    audited_create = try_create if partition.audit is None else partition.audit.bind(try_create)

    def on_owner(owner: MailboxOwner | None) -> None:
        audited_create(owner)
        if is_created:
            partition.awaited.resume(address)

    def on_resolved(found: str) -> None:
        nonlocal is_agent_name
        is_agent_name = found not in ("", name)
        request.broker.agents.find_mailbox_owner(name, on_owner)

    if address_of(name) == name:  # An agent with this name would have this very address.
        on_resolved(name)
    else:
        resolve(request.broker, name, on_resolved, request.fail)


def _create(partition: Partition, address: bytes, owner: MailboxOwner) -> None:
    """Create an implicit mailbox. If its commit fails, the command that runs next reports it."""
    account = Principal(owner.account)
    partition.mailboxes.create(
        address, partition.mailboxes.definition_for(address, owner), ignore_result, account
    )
