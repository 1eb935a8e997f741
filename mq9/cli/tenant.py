"""`mq9 tenant`: adds the lines of a tenant to the access document, and removes them with its data.

A removal first turns the grants into `never` lines, and deletes the lines last. So the same command continues after an
interruption. It deletes the data as a temporary user, because the lists of a user omit what it may not see.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import click

from mq9.access.lines import lines_of_kind
from mq9.access.tenants import GROUP_PREFIX, check_name, grants_of, stream_prefixes, tenant_in
from mq9.cli import output
from mq9.cli.access import Lines, change_document, note_if_open, read_lines, users_in
from mq9.cli.command import Session, command
from mq9.cli.jetstream import all_items, call_api
from mq9.cli.mailbox_search import PAGE, find_mailboxes
from mq9.cli.parameters import Verbs, argument, option
from mq9.errors import Forbidden, NotFound, error

if TYPE_CHECKING:
    from mq9.client.client import Client

app = Verbs(help="Add, list and remove tenants: separate mailboxes, agents, subjects and streams for each customer.")

_REMOVER: Final = "removal:"  # and the name of the tenant: the temporary user
_REMOVER_MAY: Final = (
    "manage, publish >", "receive $mailboxes", "manage $mailboxes.>", "receive $agents", "manage $agents.>", "manage $js.>",
)  # fmt: skip

Name = Annotated[str, argument("Name of the tenant, and its prefix: a-z and 0-9.")]


@command(app, "add")
async def add(
    session: Session,
    name: Name,
    connections: Annotated[int, option(type=click.IntRange(1), help="Quota of connections.")] = 100,
    mailboxes: Annotated[int, option(type=click.IntRange(1), help="Quota of mailboxes.")] = 1000,
    size: Annotated[str, option("--bytes", help="Quota of stored data, in KiB, MiB, GiB or TiB.")] = "1GiB",
    adopt: Annotated[bool, option(help="Give it the mailboxes, agents and streams that already have its prefix.")] = False,
) -> None:
    """Add a tenant with its grants, its quota and a user of the same name. Prints the API key."""
    from mq9.access.identities import new_api_key  # noqa: PLC0415  # --help does not need it

    session, group = replace(session, tenant=""), GROUP_PREFIX + check_name(name)
    key, user = new_api_key(name)
    user = f"user {name} groups={group} {user.split()[-1]}"
    quota = f"limit group:{group} connections={connections} mailboxes={mailboxes} bytes={''.join(size.split())}"

    def edit(lines: Lines) -> Lines:
        if user in lines:  # the reply to an earlier attempt was lost
            return lines
        if name in map(tenant_in, lines):
            raise error("INVALID_REQUEST", reason=f"the tenant {name} exists; see `mq9 tenant ls`")
        if _members(name, lines) or _without({name, f"group:{group}"}, lines) != lines:
            raise error("INVALID_REQUEST", reason=f"the access document already has lines for {name} or for the group {group}")
        return [*lines, f"tenant {name}", user, quota, *grants_of(name)]

    edit(await read_lines(session))
    if not adopt:
        await _check_unused(session, name)
    await change_document(session, edit)
    output.result({"added": name, "key": key}, key, as_json=session.json)
    if sys.stderr.isatty():
        output.note(f"Its programs need MQ9_TENANT={name}, and this key as MQ9_TOKEN. The key is shown only once.")


async def _check_unused(session: Session, name: str) -> None:
    try:
        async with session.client() as client, aclosing(_data(client, name, ())) as data:
            found = await anext(data, None)
    except Forbidden as failure:
        output.note(f"Existing data with the prefix {name} will belong to the tenant, and was not looked for: {failure.text}")
        return
    if found is not None:
        reason = f"there are {found[0]} with the prefix {name}: choose another name, or give them to the tenant with --adopt"
        raise error("INVALID_REQUEST", reason=reason)


@command(app, "ls")
async def ls(session: Session) -> None:
    """List the tenants with their users and quotas."""
    lines = await read_lines(replace(session, tenant=""))
    users = users_in(lines)
    quotas = {words[1]: " ".join(words[2:]) for words in (line.words for line in lines_of_kind(lines, "limit"))}
    rows = [
        (
            name,
            "removing" if any(each.name == _REMOVER + name for each in users) else "active",
            [each.name for each in users if GROUP_PREFIX + name in each.groups],
            quotas.get(f"group:{GROUP_PREFIX}{name}", ""),
        )
        for name in sorted(set(filter(None, map(tenant_in, lines))))
    ]
    if session.json:
        output.json_line({"tenants": [dict(zip(("name", "state", "users", "quota"), row, strict=True)) for row in rows]})
    else:
        shown = [(name, state, ",".join(members) or "-", quota or "-") for name, state, members, quota in rows]
        output.table(("NAME", "STATE", "USERS", "QUOTA"), shown)


@command(app, "rm")
async def rm(
    session: Session, name: Name, yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False
) -> None:
    """Remove a tenant with its users and all its data. After an interruption, repeat the command."""
    from mq9.access.identities import new_api_key  # noqa: PLC0415  # --help does not need it

    session, group, remover = replace(session, tenant=""), f"group:{GROUP_PREFIX}{check_name(name)}", _REMOVER + name
    key, user = new_api_key(remover)

    def begin(lines: Lines) -> Lines:
        if name not in map(tenant_in, lines):
            raise error("INVALID_REQUEST", reason=f"there is no tenant {name}; see `mq9 tenant ls`")
        rights = [f"{remover} may {right}" for right in _REMOVER_MAY]
        return [*_without({group, remover}, lines), *grants_of(name, "never"), user, *rights]

    def end(lines: Lines) -> Lines:
        return [line for line in _without({group, remover, *_members(name, lines)}, lines) if tenant_in(line) != name]

    if not yes:
        begin(await read_lines(session))
        if not sys.stdin.isatty():
            raise click.UsageError("this removes all data of the tenant: add --yes")
        click.confirm(f"Remove the tenant {name} with its users and all its data?", abort=True, err=True)
    members = _members(name, await change_document(session, begin))
    async with replace(session, token=key, user="", password="", creds="").client() as client:
        counts = await _remove_data(client, name, members)
    note_if_open(await change_document(session, end))
    text = "\n".join(f"removed {kind}: {count}" for kind, count in counts.items())
    output.result({"removed": name, **counts}, text or None, as_json=session.json)


def _members(name: str, lines: Lines) -> set[str]:
    return {each.name for each in users_in(lines) if GROUP_PREFIX + name in each.groups}


def _without(names: set[str], lines: Lines) -> Lines:
    """The document without the credentials, quotas and grants of these users and groups."""
    from mq9.access.policy import is_grant  # noqa: PLC0415  # --help does not need it

    def owner(line: str) -> str:
        first, second, *_ = *line.split(), "", ""
        return first if is_grant(line) else second if first in ("user", "limit") else ""

    return [line for line in lines if owner(line) not in names]


async def _remove_data(client: Client, name: str, members: set[str]) -> Counter[str]:
    """Ends after a pass that has found nothing: a message on its way can create a mailbox for dead letters."""
    counts: Counter[str] = Counter()
    before = -1
    while before < counts.total():
        before = counts.total()
        async for kind, remove in _data(client, name, members):
            with suppress(NotFound):  # it has expired, or a reply was lost
                await remove()
                counts[kind] += 1
    with suppress(NotFound):  # no MQTT client has ever retained a message
        await call_api(client, "STREAM.PURGE", "$mqtt", filter=f"{name}.>")
    return counts


async def _data(
    client: Client, name: str, members: Collection[str]
) -> AsyncGenerator[tuple[str, Callable[[], Awaitable[object]]], None]:
    """The things of a tenant, each with its kind and the function that removes it. Of its agents, there is only one page."""
    prefix = f"{name}."
    for state in (None, "revoked"):
        reply = await client.command("AGENT.DISCOVER", fields={"prefix": prefix, "status": "any", "state": state, "limit": PAGE})
        if reply.get("partial"):
            raise error("UNAVAILABLE", reason="some agents are out of reach; repeat the command")
        for agent in reply["agents"]:
            if "@" not in agent["mailbox"]:  # otherwise it is in another cluster
                yield "agents", partial(client.agent_unregister, agent["mailbox"], name=agent["name"])
    async for mailbox in find_mailboxes(client, all=True, prefix=prefix, contains=prefix):
        yield "mailboxes", partial(client.mailbox_remove, f"$mailboxes.{mailbox['id']}")
    for stream in await all_items(client, "STREAM.NAMES", "streams"):
        if stream.startswith(stream_prefixes(name)):
            yield "streams", partial(call_api, client, "STREAM.DELETE", stream)
    async for queue in find_mailboxes(client, all=True, prefix="$mqtt."):
        if "mqtt" in queue and queue["mqtt"]["user"] in members:
            yield "sessions", partial(client.mailbox_remove, f"$mailboxes.{queue['id']}")
