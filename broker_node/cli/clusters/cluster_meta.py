"""`mq9 cluster meta`: adds, replaces and removes nodes of the meta service while it runs.

Each command sets the goal with one `MembersRequest`. The leader of the meta service then works
towards it, also without the command, which only asks for the progress.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Annotated, Final

from broker_node.cli.clusters.cluster_session import ClusterSession
from mq9.cli.common import output
from mq9.cli.common.command import command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.errors import Mq9Error, error

if TYPE_CHECKING:
    from meta_service.api.client import MetaClient
    from meta_service.api.v1 import meta_pb2 as meta

app = Verbs("meta", help="Add, replace or remove meta nodes without downtime.")

POLL_S: Final = 0.5

Wait = Annotated[
    bool,
    option("--wait/--no-wait", help="Wait for the end. The change continues without this command."),
]


@command(app, "add")
async def add(
    session: ClusterSession,
    nodes: Annotated[tuple[str, ...], argument("Each as NAME=HOST[:RAFT_PORT[:API_PORT]].")],
    wait: Wait = True,
) -> None:
    """Add meta nodes. Start each with `mq9 meta --node NAME --join`, before or afterwards."""
    await _change(session, wait=wait, added=_items(nodes))


@command(app, "replace")
async def replace(
    session: ClusterSession,
    old: Annotated[str, argument("Name of the node that leaves. It may be down.")],
    new: Annotated[str, argument("The new node, as NAME=HOST[:RAFT_PORT[:API_PORT]].")],
    wait: Wait = True,
) -> None:
    """Replace a meta node in one step, when the new one has caught up."""
    await _change(session, wait=wait, added=_items([new]), removed=_items([old]))


@command(app, "remove")
async def remove(
    session: ClusterSession,
    nodes: Annotated[tuple[str, ...], argument("Names of the nodes.")],
    wait: Wait = True,
) -> None:
    """Remove meta nodes. Stop them only afterwards, and then delete their directories."""
    await _change(session, wait=wait, removed=_items(nodes))


@command(app, "cancel")
async def cancel(session: ClusterSession) -> None:
    """Give up a change that waits for a node, and keep the present members."""
    await _change(session, wait=True, is_cancel=True)


def _items(arguments: Iterable[str]) -> list[str]:
    """Split the arguments at commas, so that a value of --members works too."""
    items = [item.strip() for each in arguments for item in each.split(",") if item.strip()]
    if not items:
        raise error("INVALID_REQUEST", reason="name at least one meta node")
    return items


async def _change(
    session: ClusterSession,
    *,
    wait: bool,
    added: Sequence[str] = (),
    removed: Sequence[str] = (),
    is_cancel: bool = False,
) -> None:
    """Order a change of the members, wait for it if asked to, and print the result."""
    from meta_service.api.v1 import meta_pb2 as meta  # noqa: PLC0415  # needs gRPC

    request = meta.MembersRequest(add=added, remove=removed, cancel=is_cancel)
    async with session.client() as client:
        reply = await client.change_members(request)
    if wait and not reply.is_complete:
        # The nodes in --meta may be those that leave.
        async with session.client(reply.api_addresses) as client:
            reply = await complete_change(client, request, output.note)

    names = ", ".join(reply.members)
    text = f"the meta nodes {'are' if reply.is_complete else 'will be'} {names}"
    values = {
        "members": list(reply.members),
        "addresses": list(reply.api_addresses),
        "complete": reply.is_complete,
    }
    output.result(values, text, as_json=session.json)
    count = len(reply.members)
    if count % 2 == 0 and not session.json:
        output.note(f"{count} nodes survive no more failures than {count - 1}: add or remove one")
    if added and reply.is_complete:
        async with session.client() as client:
            await _warn_of_unusable_members(client, reply)


async def _warn_of_unusable_members(client: MetaClient, reply: meta.MembersReply) -> None:
    """Name each member that does not answer at its API address, or rejects the token.

    A node needs only its Raft port and the secret to join, but brokers need its API as soon as it
    leads. This is no error: the change is complete, and brokers may reach what this machine cannot.
    """
    for name, address in zip(reply.members, reply.api_addresses, strict=True):
        if problem := await _api_problem(client, name, address):
            output.note(f"warning: brokers may be unable to use {name} at {address}: {problem}")


async def _api_problem(client: MetaClient, name: str, address: str) -> str:
    """Return why the node `name` is not usable at this API address; empty if it is."""
    correction = (
        f"stop it, and run `mq9 cluster meta replace {name} {name}=HOST:RAFT_PORT:API_PORT`"
    )
    try:
        status = await client.status(address)
    except Mq9Error as failure:
        if failure.code == "FORBIDDEN":
            return "it rejects the token. Correct its MQ9_META_TOKEN"
        return f"it does not answer. Check its --host and --port; for another address, {correction}"
    if status.node != name:
        return f"{status.node} answers there. For another address of {name}, {correction}"
    return ""


async def complete_change(
    client: MetaClient, request: meta.MembersRequest, on_wait: Callable[[str], None]
) -> meta.MembersReply:
    """Order a change, and ask for its progress until it is complete. Reports each new wait.

    Raises INVALID_REQUEST if it is refused, or if another command has changed the goal. The order
    is not repeated, because that would undo `mq9 cluster meta cancel`.
    """
    import asyncio  # noqa: PLC0415  # --help does not need it

    reply = ordered = await client.change_members(request)
    added_names = [node.partition("=")[0] for node in request.add]
    progress = type(request)(awaited=added_names)
    reported = ""
    while not reply.is_complete:
        if reply.waits_for not in {"", reported}:
            reported = reply.waits_for
            on_wait(f"the leader {reported}")
        await asyncio.sleep(POLL_S)
        reply = await client.change_members(progress)
        if reply.members != ordered.members:
            reason = f"another command has asked for the meta nodes {', '.join(reply.members)}"
            raise error("INVALID_REQUEST", reason=reason)
    return reply
