"""Lets a program use an agent's mailbox by the agent's name, or by its public address.

Names. The broker says which address a name has. The client asks before the first request, but for a
text that looks like an address only after a request has failed. `own_mailboxes` of the client then
leads from the name to the address.

Private mailboxes. All programs of one user have the same agent key. So if a mailbox does not seem
to exist, the client tries the owner token that this key gives.
"""

import asyncio
import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import wraps
from typing import TYPE_CHECKING, Any, Concatenate, Final, cast

from mq9.client.data.message import Capability
from mq9.client.requests.agent_key import known_key
from mq9.errors import Forbidden, Mq9Error, NotFound, RequestError
from mq9.protocol.agent_names import address_of, dead_letter_address, owner_token

if TYPE_CHECKING:
    from mq9.client.requests.commands import CommandClient

type Command[Owner, **Params, Result] = Callable[
    Concatenate[Owner, Params], Coroutine[Any, Any, Result]
]
_Lookup = tuple[asyncio.AbstractEventLoop, str, float | None]  # with the text and the timeout

ADDRESSES_MAX: Final = 1024  # the client remembers so many texts that are no names

_NOT_STARTED: Final = (
    "; the agent has not started: write `async with client.agent(...) as me:`, "
    "without `async` for a synchronous client"
)

# A text cannot be a name if it is empty, begins with `$`, or contains `~`.
_NO_NAME: Final = r"|\$.*|[^~]*+~.*"
_is_no_name: Final = re.compile(_NO_NAME, re.DOTALL).fullmatch
looks_like_address: Final = re.compile(rf"[a-z0-9.@]++|{_NO_NAME}", re.DOTALL).fullmatch


class Names:
    """What the broker has said about names and addresses. A client's connections share it."""

    def __init__(self) -> None:
        self.resolved: set[str] = set()  # these keys of `own_mailboxes` are names
        self.addresses: set[str] = set()  # texts that are known to be no names
        self.unstarted: set[str] = set()  # names and addresses of agents before their `with`
        self.lookups: dict[_Lookup, asyncio.Task[str | Mq9Error]] = {}

    def add_unstarted(self, *names: str) -> None:
        if len(self.unstarted) < ADDRESSES_MAX:
            self.unstarted.update(names)


async def resolve(client: CommandClient, text: str, timeout_s: float | None = None) -> None:
    """If the text is the name of an agent, make the client use its address."""
    if text not in client.own_mailboxes and text not in client.names.addresses:
        await _look_up(client, text, timeout_s)


async def resolve_at_peer(client: CommandClient, text: str) -> None:
    """Resolve a name in another cluster for a subtask, whose address must never change.

    Raises UNAVAILABLE while the broker can neither ask that cluster, nor knows its last reply.
    """
    is_known = text in client.own_mailboxes or text in client.names.addresses
    if not is_known and not looks_like_address(text):
        with suppress(RequestError):  # The subtask gets the better error.
            await client.command("AGENT.RESOLVE", fields={"name": text, "wait": True})


async def _look_up(client: CommandClient, text: str, timeout_s: float | None = None) -> str:
    """Ask the broker about a text. Returns its address if it is a name, or else "".

    Concurrent calls with the same timeout share the request, and keep their order.
    """
    if isinstance(text, Capability) or _is_no_name(text):
        return ""
    names = client.names
    own = client.own_mailboxes
    key = (asyncio.get_running_loop(), text, timeout_s)
    if key not in names.lookups:
        names.lookups[key] = asyncio.create_task(_request_address(client, text, timeout_s))
        names.lookups[key].add_done_callback(lambda _: names.lookups.pop(key))
    address = await asyncio.shield(names.lookups[key])
    if isinstance(address, Mq9Error):
        raise address
    if address not in ("", text):
        names.resolved.add(text)
        own[text] = own.get(address, address)
        return address
    if text in names.resolved:  # The text was a name, but is none any more.
        names.resolved.discard(text)
        own.pop(text, None)
    if address:
        if len(names.addresses) >= ADDRESSES_MAX:
            names.addresses.clear()
        names.addresses.add(text)
    return ""


async def _request_address(
    client: CommandClient, text: str, timeout_s: float | None
) -> str | Mq9Error:
    """Return the address for a text, or "" if there is none.

    An error is returned and not raised, because all callers may be cancelled.
    """
    try:
        reply = await client.command("AGENT.RESOLVE", fields={"name": text}, timeout_s=timeout_s)
    except RequestError:
        return ""
    except Mq9Error as failure:
        return failure
    return str(reply["mail_address"])


def finds_agent[Owner: CommandClient, **Params, Result](
    method: Command[Owner, Params, Result],
) -> Command[Owner, Params, Result]:
    """Let a method accept the name or public address of an agent as its `mail_address`.

    The most frequent methods, `post` and `command`, save this wrapper's call by using `find_agent`
    themselves.
    """

    @wraps(method)
    async def call(client: Owner, /, *args: Params.args, **kwargs: Params.kwargs) -> Result:
        address = args[0] if args else kwargs.get("mail_address")
        if not isinstance(address, str):
            return await method(client, *args, **kwargs)  # raises the right error
        timeout_s = cast("float | None", kwargs.get("timeout_s"))
        if not looks_like_address(address):
            await resolve(client, address, timeout_s)
        while True:
            used = client.own_mailboxes.get(address)
            try:
                return await method(client, *args, **kwargs)
            except (NotFound, Forbidden) as failure:
                if not await find_agent(client, address, failure, used, timeout_s=timeout_s):
                    raise

    return call


async def find_agent(
    client: CommandClient,
    address: str,
    failure: Mq9Error,
    used: str | None,
    *,
    by_name: bool = True,
    timeout_s: float | None = None,
) -> bool:
    """Look for a better address after a failed request. Returns whether a retry can help.

    The result of the search is stored in `own_mailboxes`. `used` is what that had for the failed
    request; a concurrent call may have changed it since.
    """
    own = client.own_mailboxes
    is_missing = failure.code == "MAILBOX_NOT_FOUND"
    if not _may_be_wrong_address(failure):
        return False
    _explain_unstarted_agent(client, address, failure)
    if "~" in address or isinstance(address, Capability):
        return False  # A complete address and a capability are no names.

    if is_missing and address not in own:
        await open_with_key(client, address, timeout_s)
    if own.get(address) != used:
        return True
    if used is not None and address not in client.names.resolved:
        return False  # The request had the known address of the mailbox already.

    new_address = await _look_up(client, address, timeout_s) if by_name else ""
    # A changed address may be enough, as for sending. Otherwise try the owner token too.
    if is_missing and new_address and own.get(address) == used:
        await open_with_key(client, new_address, timeout_s)
        own[address] = own.get(new_address, new_address)
    return own.get(address) != used


def _explain_unstarted_agent(client: CommandClient, address: str, failure: Mq9Error) -> None:
    if failure.code == "MAILBOX_NOT_FOUND" and address in client.names.unstarted:
        failure.text = failure.text.removesuffix(_NOT_STARTED) + _NOT_STARTED


def _may_be_wrong_address(failure: Mq9Error) -> bool:
    return failure.code in ("MAILBOX_NOT_FOUND", "FORBIDDEN") and failure.retry_after_s is None


async def knows_agent(client: CommandClient, text: str) -> bool:
    """Return whether a text leads to an agent's mailbox, as a name or with the agent key."""
    if not looks_like_address(text):
        await resolve(client, text)
    return text in client.own_mailboxes or await open_with_key(client, text)


async def address_with_key(client: CommandClient, text: object) -> str:
    """Return the complete address for the name or address of a forgotten agent, or else ""."""
    if not isinstance(text, str) or "~" in text or "@" in text:
        return ""
    if text in client.own_mailboxes:
        address = client.own_mailboxes[text]
    else:
        # An agent's name can resemble an address, as `.net` does, and still have another one.
        is_address = looks_like_address(text) and address_of(text) == text
        address = text if is_address else await _look_up(client, text)
    if address:
        await open_with_key(client, address)
    complete = client.own_mailboxes.get(address, address)
    return complete if "~" in complete else ""


async def open_with_key(
    client: CommandClient, address: str, timeout_s: float | None = None
) -> bool:
    """Let a client read the mailbox of an agent that it does not run.

    Returns True if this call has found that the mailbox belongs to the user's agent key.
    """
    key = known_key()
    if not key or "~" in address or address in client.own_mailboxes:
        return False
    candidates = [f"{address}~{owner_token(key, address)}"]
    if (source := address.removesuffix(".dead")) != address:  # Dead letters have its token.
        candidates.append(dead_letter_address(f"{source}~{owner_token(key, source)}"))
    for complete in candidates:
        with suppress(Forbidden, NotFound):
            await client.channel.mailbox_info(complete, timeout_s)
            client.own_mailboxes[address] = complete
            return True
    return False
