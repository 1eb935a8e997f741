"""Programs use the mailbox of an agent by its address, although it is private.

All programs of one user have the same agent key. So if a mailbox does not seem to exist, the client looks whether it belongs to
this key. It also finds an agent by the address that earlier releases made from its name: `payment.agent` for "Payment Agent".
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, ParamSpec, TypeVar

from mq9.client.agent_key import known_key
from mq9.client.older_forms import warn
from mq9.errors import Forbidden, Mq9Error, NotFound
from mq9.protocol.address import address_for
from mq9.protocol.agent_names import owner_token

if TYPE_CHECKING:
    from mq9.client.commands import CommandClient

Params = ParamSpec("Params")
Result = TypeVar("Result")
Owner = TypeVar("Owner", bound="CommandClient")
Command = Callable[Concatenate[Owner, Params], Coroutine[Any, Any, Result]]

AGENTS_MAX: Final = 100  # with the words of the address


def finds_agent(method: Command[Owner, Params, Result]) -> Command[Owner, Params, Result]:
    """The method also accepts the address of an agent as its first argument, `mail_address`.

    The most frequent ones, `post` and `command`, save this call: they use `find_agent` themselves.
    """

    @wraps(method)
    async def call(client: Owner, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        try:
            return await method(client, *args, **kwargs)
        except NotFound as failure:
            if not await find_agent(client, args[0] if args else kwargs.get("mail_address"), failure):
                raise
        return await method(client, *args, **kwargs)

    return call


async def find_agent(client: CommandClient, address: object, failure: NotFound) -> bool:
    """A request for this address has failed. Make the client use the right address, and return whether there is one."""
    if failure.code != "MAILBOX_NOT_FOUND" or not isinstance(address, str) or "~" in address or address in client.own_mailboxes:
        return False
    if await open_with_key(client, address):
        return True
    new = await _new_address(client, address)
    if new:
        warn(f"the address {address!r} of an agent", repr(new), stacklevel=4)
        await open_with_key(client, new)
        client.own_mailboxes[address] = client.own_mailboxes.get(new, new)
    return bool(new)


async def open_with_key(client: CommandClient, address: str) -> bool:
    """Let a client read the mailbox of an agent that it does not run. Returns whether it belongs to the key of this user."""
    key = known_key()
    complete = f"{address}~{owner_token(key, address)}"
    try:
        if key and "~" not in address and address not in client.own_mailboxes:
            await client._mailbox_info(complete)  # noqa: SLF001  # for this package
            client.own_mailboxes[address] = complete
            return True
    except (Forbidden, NotFound):
        pass
    return False


async def _new_address(client: CommandClient, earlier: str) -> str:
    """The address of the agent that had this one in earlier releases; empty if none or several fit."""
    fields = {"text": earlier.replace(".", " "), "limit": AGENTS_MAX}
    try:
        agents = (await client.command("AGENT.DISCOVER", fields=fields))["agents"]
    except Mq9Error:
        return ""
    found = {str(agent.get("mailbox")) for agent in agents if address_for(agent["name"]) == earlier}
    return found.pop() if len(found) == 1 and earlier not in found else ""
