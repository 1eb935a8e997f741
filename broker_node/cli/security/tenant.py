"""`mq9 tenant`: adds the lines of a tenant to the access document, and removes them with its data.

A tenant has a `tenant` line, a user group with grants and a quota, and the users in this group.
With EXACT in the `tenant` line, each name gets the prefix of the tenant, even if it begins with it.

A removal first deletes the users and turns the grants into `never` lines. It then removes the data,
and deletes the remaining lines last. So the same command continues after an interruption. The
brokers know which data a tenant has: see docs/design/access.md#tenants.
"""

import sys
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final

import click

from broker_node.cli.security.access import (
    Lines,
    agents_in,
    change_document,
    grants_in,
    note_if_open,
    read_lines,
    users_in,
)
from mq9.access.lines import lines_of_kind, read_line
from mq9.access.tenants import (
    EXACT,
    GROUP_PREFIX,
    RESERVED,
    check_name,
    check_new_name,
    grants_of,
    tenant_in,
    tenant_with_mail_of,
)
from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.errors import Forbidden, error

if TYPE_CHECKING:
    from mq9.client.client import Client

app = Verbs(
    help="Add, list and remove tenants: separate mailboxes, agents, subjects and streams for each customer."
)

# An unfinished removal by an earlier release has left a user, named by this and the tenant.
_REMOVER_PREFIX: Final = "removal:"
# The names of the users follow. A repeated removal needs them to find their sessions and wills.
_DELETED_USERS_COMMENT: Final = "# Removing the tenant {name}, which had these users:"

Name = Annotated[str, argument("Name of the tenant, and its prefix: a-z and 0-9.")]


@dataclass(slots=True)
class _TenantState:
    """What all partitions have of a tenant."""

    found: Counter[str] = field(default_factory=Counter)  # the number of items of each kind
    # Mailboxes with the prefix of the tenant whose agents are outside of it, by agent.
    collisions: dict[str, list[str]] = field(default_factory=dict)


async def _state_of(client: Client, name: str, **fields: object) -> _TenantState:
    """Collect the state of a tenant from all partitions."""
    state = _TenantState()
    partition = 0
    while True:
        reply = await client.command(
            "TENANT.STATE", str(partition), fields={"name": name, **fields}
        )
        state.found.update(reply["found"])
        state.collisions |= reply["collisions"]
        if "next" not in reply:
            return state
        partition = reply["next"]


def _colliding_agents(name: str, lines: Lines, state: _TenantState) -> list[str]:
    """Return the agents outside the tenant whose mail it can read.

    Such an agent has a mailbox already, or a grant permits to run it.
    """
    agents = {agent for agent in agents_in(grants_in(lines)) if tenant_with_mail_of(agent) == name}
    return sorted(agents.union(state.collisions))


@command(app, "add")
async def add(
    session: Session,
    name: Name,
    connections: Annotated[int, option(type=click.IntRange(1), help="Connection quota.")] = 100,
    mailboxes: Annotated[int, option(type=click.IntRange(1), help="Mailbox quota.")] = 1000,
    size: Annotated[str, option("--bytes", help="Storage quota, such as 500MB or 10GiB.")] = "1GiB",
    adopt: Annotated[
        bool, option(help="Adopt existing data with its prefix, and allow full names.")
    ] = False,
) -> None:
    """Add a tenant with its grants, its quota and a user of the same name. Prints the API key."""
    from broker_node.access.rules.identities import new_api_key  # noqa: PLC0415  # --help does not need it
    from broker_node.access.rules.quotas import size_for_line  # noqa: PLC0415  # as above

    session = replace(session, tenant="")
    group = GROUP_PREFIX + check_new_name(name)
    key, key_line = new_api_key(name)
    credential = key_line.split()[-1]
    user_line = f"user {name} groups={group} {credential}"
    quota_line = (
        f"limit group:{group} connections={connections} mailboxes={mailboxes} "
        f"bytes={size_for_line(size)}"
    )

    lines = await read_lines(session)
    _check_no_lines(name, group, lines)
    state = await _existing_state(session, name)
    _check_unused(name, lines, state, may_adopt=adopt)
    tenant_line = f"tenant {name}" if adopt else f"tenant {name} {EXACT}"

    def edit(lines: Lines) -> Lines:
        if user_line in lines:  # The reply to an earlier attempt was lost.
            return lines
        _check_no_lines(name, group, lines)
        return [*lines, tenant_line, user_line, quota_line, *grants_of(name)]

    await change_document(session, edit)
    output.result({"added": name, "key": key}, key, as_json=session.json)
    _note_other_lines(name, lines)
    if sys.stderr.isatty():
        output.note(
            f"Its programs need MQ9_TENANT={name}, and this key as MQ9_TOKEN. The key is shown only once."
        )


def _check_no_lines(name: str, group: str, lines: Lines) -> None:
    """Raise INVALID_REQUEST if the document has the tenant, its user or its group already."""
    if name in map(tenant_in, lines):
        raise error("INVALID_REQUEST", reason=f"the tenant {name} exists; see `mq9 tenant ls`")
    if _members(name, lines) or _without_lines_of({name, f"group:{group}"}, lines) != lines:
        raise error(
            "INVALID_REQUEST",
            reason=f"the access document already has lines for {name} or for the group {group}",
        )


async def _existing_state(session: Session, name: str) -> _TenantState:
    """Return the data that a new tenant would get."""
    try:
        async with session.client() as client:
            return await _state_of(client, name)
    except Forbidden as failure:  # a cluster has no access document yet
        output.note(
            f"Existing data with the prefix {name} will belong to the tenant, "
            f"and was not looked for: {failure.text}"
        )
        return _TenantState()


def _check_unused(name: str, lines: Lines, state: _TenantState, *, may_adopt: bool) -> None:
    """Raise INVALID_REQUEST if a new tenant would get the mail of an agent, or existing data."""
    if agents := _colliding_agents(name, lines, state):
        raise error(
            "INVALID_REQUEST",
            reason=f"a tenant {name} could read the mail of the agent {agents[0]!r}: choose another name",
        )
    if state.found and not may_adopt:
        kinds = ", ".join(sorted(state.found))
        reason = f"there are {kinds} with the prefix {name}: choose another name, or give them to the tenant with --adopt"
        raise error("INVALID_REQUEST", reason=reason)


def _note_other_lines(name: str, lines: Lines) -> None:
    """Name the other lines of the access document that apply to a tenant with this name.

    The operator has written these lines, so they are neither removed nor refused.
    """
    starts = (f"{name}.", f"$agents.{name}.", f"$js.{name}_")
    for line in lines_of_kind(lines, "grant", "check", "trust", "require"):
        words = line.text.replace(",", " ").replace("=", " ").split()
        if any(word.startswith(starts) or word == f"group:{GROUP_PREFIX}{name}" for word in words):
            output.note(
                f"Line {line.number} of the access document applies to each tenant with the name {name}."
            )


@command(app, "ls")
async def ls(session: Session) -> None:
    """List the tenants with their users and quotas, and the names that collide."""
    session = replace(session, tenant="")
    lines = await read_lines(session)
    quotas = {line.words[1]: " ".join(line.words[2:]) for line in lines_of_kind(lines, "limit")}
    users = users_in(lines)
    tenant_lines = {tenant_in(line): line for line in lines if tenant_in(line)}
    tenants = []
    async with session.client() as client:
        for name, line in sorted(tenant_lines.items()):
            is_being_removed = set(grants_of(name, "never")) <= set(lines)
            agents = _colliding_agents(name, lines, await _state_of(client, name))
            tenant = {
                "name": name,
                "state": "removing" if is_being_removed else "active",
                "users": [each.name for each in users if GROUP_PREFIX + name in each.groups],
                "quota": quotas.get(f"group:{GROUP_PREFIX}{name}", ""),
                "collisions": _collisions(name, line, agents),
            }
            tenants.append(tenant)
    if session.json:
        output.json_line({"tenants": tenants})
        return
    rows = [
        (each["name"], each["state"], ",".join(each["users"]) or "-", each["quota"] or "-")
        for each in tenants
    ]
    output.table(("NAME", "STATE", "USERS", "QUOTA"), rows)
    for each in tenants:
        for collision in each["collisions"]:
            output.note(f"{each['name']}: {collision}")


def _collisions(name: str, line: str, agents: list[str]) -> list[str]:
    """Describe each way in which the names of a tenant collide. `line` is its `tenant` line."""
    found = [
        f"it can read the mail of the agent {agent!r}, which needs another name" for agent in agents
    ]
    if name in RESERVED:
        found.append(f"mq9 uses this name for {RESERVED[name]}")
    if EXACT not in read_line(line).words:
        found.append(f"x and {name}.x are one name in it, because its line lacks {EXACT}")
    return found


@command(app, "rm")
async def rm(
    session: Session,
    name: Name,
    yes: Annotated[bool, option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> None:
    """Remove a tenant with its users and all its data.
    After an interruption, repeat the command.
    """
    session = replace(session, tenant="")
    check_name(name)
    # This writes nothing, but reports an unknown tenant.
    begin_removal(name, await read_lines(session))
    if not yes:
        if not sys.stdin.isatty():
            raise click.UsageError("this removes all data of the tenant: add --yes")
        click.confirm(
            f"Remove the tenant {name} with its users and all its data?", abort=True, err=True
        )
    async with session.client() as client:
        collisions = (await _state_of(client, name)).collisions
        lines = await change_document(session, partial(begin_removal, name))
        users = sorted(_deleted_users(name, lines))
        kept = [address for addresses in collisions.values() for address in addresses]
        counts = await _remove_data(client, name, users=users, keep=kept)
    lines = await change_document(session, partial(_end_removal, name))
    note_if_open(lines)
    text = "\n".join(f"removed {kind}: {count}" for kind, count in counts.items())
    output.result({"removed": name, **counts}, text or None, as_json=session.json)
    for agent in collisions:
        output.note(f"The mailboxes of the agent {agent!r} stay, because it was not in the tenant.")
    _note_other_lines(name, lines)


def begin_removal(name: str, lines: Lines) -> Lines:
    """Return the document in which a tenant has no users, and its group may do nothing."""
    if name not in map(tenant_in, lines):
        raise error("INVALID_REQUEST", reason=f"there is no tenant {name}; see `mq9 tenant ls`")
    users = sorted(_members(name, lines) | _deleted_users(name, lines))
    comment = " ".join([_DELETED_USERS_COMMENT.format(name=name), *users])
    return [*_without_users(name, lines), *grants_of(name, "never"), comment]


def _end_removal(name: str, lines: Lines) -> Lines:
    return [line for line in _without_users(name, lines) if tenant_in(line) != name]


def _without_users(name: str, lines: Lines) -> Lines:
    """Return the document without a tenant's group, its users, and the comment that lists them."""
    owners = {f"group:{GROUP_PREFIX}{name}", _REMOVER_PREFIX + name, *_members(name, lines)}
    comment = _DELETED_USERS_COMMENT.format(name=name)
    return [line for line in _without_lines_of(owners, lines) if not line.startswith(comment)]


def _deleted_users(name: str, lines: Lines) -> set[str]:
    """Return the users that a removal has deleted, except those whose names are in use again."""
    comment = _DELETED_USERS_COMMENT.format(name=name)
    deleted: set[str] = set()
    for line in lines:
        if line.startswith(comment):
            deleted.update(line.removeprefix(comment).split())
    return deleted - {each.name for each in users_in(lines)}


async def _remove_data(client: Client, name: str, **fields: object) -> Counter[str]:
    """Remove the data of a tenant, and return the counts of what was removed.

    This repeats until a pass finds nothing, because a message in flight can create a dead-letter
    mailbox.
    """
    counts: Counter[str] = Counter()
    while True:
        state = await _state_of(client, name, remove=True, **fields)
        if not state.found:
            return counts
        counts += state.found


def _members(name: str, lines: Lines) -> set[str]:
    return {each.name for each in users_in(lines) if GROUP_PREFIX + name in each.groups}


def _without_lines_of(names: set[str], lines: Lines) -> Lines:
    """Return the document without the credentials, quotas and grants of these users and groups."""
    from broker_node.access.rules.policy import is_grant  # noqa: PLC0415  # --help does not need it

    def owner(line: str) -> str:
        match line.split():
            case [who, *_] if is_grant(line):
                return who
            case ["user" | "limit", who, *_]:
                return who
            case _:
                return ""

    return [line for line in lines if owner(line) not in names]
