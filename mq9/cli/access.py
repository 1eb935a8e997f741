"""`mq9 user` and `mq9 grant`: who may connect, and what each client may do.

The broker stores both in the access document, one in each line. These commands change single lines: comments and the order
of the others stay.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from json import detect_encoding
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from mq9.cli import output
from mq9.cli.command import Session, command
from mq9.cli.parameters import Verbs, argument, option
from mq9.errors import Forbidden, Mq9Error, RequestError, error
from mq9.limits import SECRET_FILE_BYTES_MAX
from mq9.text_files import decode_text, lines_of, read_stdin

if TYPE_CHECKING:
    from mq9.access.grants import Grant
    from mq9.access.principal import Principal
    from mq9.client.client import Client
    from mq9.peers import ClusterNames

app = click.Group()
user = Verbs("user", help="Add, remove and list the users that may connect.")
grant = Verbs("grant", help="Add, remove, list and explain grants, the rules of the ACL.")
app.add_command(user)
app.add_command(grant)

NO_PEERS = "`@` counts as a part of the name. For a mailbox of another cluster, write '$peers.CLUSTER.ADDRESS'."

Lines = list[str]
Users = dict["Principal", list[str]]
UserName = Annotated[str, argument("User name.")]
GrantLine = Annotated[
    tuple[str, ...], argument("WHO may WHAT WHERE, or WHO never WHAT WHERE, in single quotes.")
]
Callers = Annotated[
    tuple[str, ...],
    option(metavar="WHO", help="User or group:NAME that may call the agent; can be repeated."),
]
Calls = Annotated[
    tuple[str, ...],
    option(metavar="AGENT", help="Agent to which it may delegate subtasks; can be repeated."),
]


def _ip_address(text: str) -> str:
    from ipaddress import ip_address  # noqa: PLC0415  # --help does not need it

    return str(ip_address(text))


async def _read(client: Client) -> str:
    try:
        return await client.access_get()
    except Forbidden as failure:
        if "$access" in failure.text:
            failure.add_note(
                "Connect as a user who may manage $access, or with the token or password in the broker's settings."
            )
        raise


async def read_lines(session: Session) -> Lines:
    """The lines of the access document."""
    async with session.client() as client:
        return list(lines_of(await _read(client)))


async def read_names(session: Session, address: bytes) -> ClusterNames | None:
    """The names of this cluster and of its peers, if the address can contain one."""
    from mq9.peers import ClusterNames  # noqa: PLC0415  # --help does not need it

    if b"@" not in address:
        return None
    async with session.client() as client:
        try:
            reply = await client.command("PEER.STATUS", fields={})
        except RequestError as failure:  # no grant, or an older broker
            output.note(f"{failure.text}\n{NO_PEERS}")
            return None
    return ClusterNames.of(reply["cluster"], ",".join(peer["name"] for peer in reply["peers"]))


async def change_document(session: Session, edit: Callable[[Lines], Lines]) -> Lines:
    """Let `edit` change the lines of the document, again if somebody else changes it meanwhile. Returns the new lines."""
    from mq9.client.transport.retry import Attempts  # noqa: PLC0415  # --help does not need the client

    async with session.client() as client:

        async def attempt() -> Lines:
            document = await _read(client)
            before = list(lines_of(document))
            lines = edit(before)
            if lines != before:
                await client.access_set("".join(f"{line}\n" for line in lines), document)
            return lines

        return await Attempts(session.timeout).run(attempt)


# --- Users ------------------------------------------------------------------------------------------------------------


@command(user, "add")
async def add_user(
    session: Session,
    name: UserName,
    group: Annotated[
        tuple[str, ...], option("--group", "-g", help="User group; can be repeated.")
    ] = (),
    new_password: Annotated[
        bool, option(help="Ask for a password, or read it from standard input.")
    ] = False,
    key: Annotated[bool, option(help="Create an API key and print it.")] = False,
    nkey: Annotated[
        str | None, option(metavar="U...", help="The user's public nkey, or a .creds file.")
    ] = None,
    certificate: Annotated[
        str | None, option(metavar="NAME", help="A name in the client certificate.")
    ] = None,
    agent: Annotated[
        str | None, option(metavar="NAME", help="Also add the grants of `mq9 grant agent`.")
    ] = None,
    caller: Callers = (),
    calls: Calls = (),
) -> None:
    """Add a user, or add a credential to one. A new password replaces the previous one."""
    if sum((new_password, key, nkey is not None, certificate is not None)) != 1:
        raise click.UsageError(
            "select one credential: --new-password, --key, --nkey or --certificate"
        )
    if agent is None and (caller or calls):
        raise click.UsageError("--caller and --calls need --agent")
    from mq9.access.agent_grants import agent_grants  # noqa: PLC0415  # --help does not need it

    grants = [] if agent is None else agent_grants(name, agent, caller, calls)
    api_key, credential = (
        None,
        f"certificate={certificate}" if nkey is None else f"nkey={_public_key(nkey)}",
    )
    if new_password:
        credential = f"password={_hash_of_new_password()}"
    elif key:
        from mq9.access.identities import new_api_key  # noqa: PLC0415  # --help does not need it

        api_key, line = new_api_key(name)
        credential = line.split()[-1]

    def edit(lines: Lines) -> Lines:
        groups = ",".join(sorted(_principal(name, users_in(lines)).groups.union(group)))
        added = " ".join(filter(None, ("user", name, groups and f"groups={groups}", credential)))
        same = (
            number
            for number, line in enumerate(lines)
            if _credential(line, name) == _credential(added, name)
        )
        position = next(same, len(lines))
        return _with_grants([*lines[:position], added, *lines[position + 1 :]], grants)

    lines = await change_document(session, edit)
    output.result({"added": name, "key": api_key}, api_key, as_json=session.json)
    for who in caller:
        _check_name(who, users_in(lines))


def _public_key(word: str) -> str:
    """Return the public nkey of the credentials file `word`, or else `word` itself."""
    if not Path(word).is_file():
        return word
    from mq9.client.transport.credentials import signed_fields  # noqa: PLC0415  # --help does not need it

    return signed_fields(word, "")["nkey"]


def _hash_of_new_password() -> str:
    from mq9.access.passwords import hash_password  # noqa: PLC0415  # needs a package of the server

    if sys.stdin.isatty():
        return hash_password(
            click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
        )
    line = sys.stdin.buffer.readline(SECRET_FILE_BYTES_MAX + 1)
    if len(line) > SECRET_FILE_BYTES_MAX:
        reason = f"the password exceeds the limit of {SECRET_FILE_BYTES_MAX:,} bytes"
        raise error("INVALID_REQUEST", reason=reason)
    # a line end in UTF-16 is more than one byte
    if detect_encoding(line) not in ("utf-8", "utf-8-sig"):
        line += read_stdin(SECRET_FILE_BYTES_MAX)
    try:
        password = next(lines_of(decode_text(line)), "")
    except ValueError as failure:
        raise error("INVALID_REQUEST", reason=f"the password cannot be read: {failure}") from None
    if not password:
        raise error("INVALID_REQUEST", reason="the password is empty")
    return hash_password(password)


def _credential(line: str, name: str) -> str:
    """The credential of the user that a line defines, as `mq9 user list` shows it; empty if there is none."""
    return next(
        (credentials[0] for user, credentials in users_in([line]).items() if user.name == name), ""
    )


@command(user, "remove")
async def remove_user(
    session: Session,
    name: UserName,
    credential: Annotated[
        str, argument("Remove only this credential, for example key=ID; see `mq9 user list`.")
    ] = "",
) -> None:
    """Remove a user. The broker closes the connections that used the removed credentials."""

    def edit(lines: Lines) -> Lines:
        kept = [
            line
            for line in lines
            if (found := _credential(line, name)) == "" or credential not in ("", found)
        ]
        if kept == lines:
            raise error(
                "INVALID_REQUEST",
                reason=f"there is no user {name} {credential}".rstrip() + "; see `mq9 user list`",
            )
        return kept

    lines = await change_document(session, edit)
    output.result({"removed": name}, None, as_json=session.json)
    users = users_in(lines)
    note_if_open(lines)
    if _principal(name, users) not in users and any(each.who == name for each in grants_in(lines)):
        output.note(f"The grants of {name} are still there: mq9 grant list {name}")


def note_if_open(lines: Lines) -> None:
    """Tell the operator if the last user is removed."""
    if not users_in(lines):
        output.note(
            "There are no users any more. Without OAuth, everybody can now connect, and may do what `anyone` may do."
        )


@command(user, "list")
async def list_users(session: Session) -> None:
    """List the users with their groups and credentials."""
    users = users_in(await read_lines(session))
    if session.json:
        rows = [
            {"name": name, "groups": sorted(groups), "credentials": credentials}
            for (name, groups), credentials in users.items()
        ]
        output.json_line({"users": rows})
        return
    output.table(
        ("NAME", "GROUPS", "CREDENTIALS"),
        [
            (name, ",".join(sorted(groups)) or "-", ",".join(credentials))
            for (name, groups), credentials in users.items()
        ],
    )


def users_in(lines: Lines) -> Users:
    """The users of the document, with their credentials."""
    from mq9.access.identities import Identities  # noqa: PLC0415  # --help does not need it

    return Identities(lines).users()


# --- Grants -----------------------------------------------------------------------------------------------------------


@command(grant, "add")
async def add_grant(session: Session, line: GrantLine) -> None:
    """Add one or more grants, each quoted or on its own line."""
    from mq9.access.lines import read_line  # noqa: PLC0415  # --help does not need it

    # several grants, or the words of one
    texts = line if all(" " in word for word in line) else (" ".join(line),)
    added = [_parse((each,)) for text in texts for each in lines_of(text) if read_line(each).kind]
    if not added:
        raise click.UsageError("there is no grant in this text")
    lines = await change_document(session, lambda lines: _with_grants(lines, added))
    output.result({"added": "\n".join(map(str, added))}, None, as_json=session.json)
    for each in added:
        _check_name(each.who, users_in(lines))
        _check_subject(each.where.decode())


@command(grant, "agent")
async def grant_agent(
    session: Session,
    who: Annotated[str, argument("The user that runs the agent, or group:NAME.")],
    agent: Annotated[str | None, argument("Agent name; default: that of the user.")] = None,
    caller: Callers = (),
    calls: Calls = (),
) -> None:
    """Add and print the least-privilege grants for running an agent."""
    from mq9.access.agent_grants import agent_grants  # noqa: PLC0415  # --help does not need it

    added = agent_grants(who, who.removeprefix("group:") if agent is None else agent, caller, calls)
    lines = await change_document(session, lambda lines: _with_grants(lines, added))
    text = "\n".join(map(str, added))
    output.result({"added": text}, text, as_json=session.json)
    for each in (who, *caller):
        _check_name(each, users_in(lines))


def agents_in(grants: Iterable[Grant]) -> list[str]:
    """The agents that these lines permit to run, by their whole names."""
    places = (
        each.where.decode() for each in grants if "manage" in each.operations and not each.is_never
    )
    return [
        each.removeprefix("$agents.")
        for each in places
        if each.startswith("$agents.") and set(each).isdisjoint("*>")
    ]


def _with_grants(lines: Lines, added: list[Grant]) -> Lines:
    from mq9.access.tenants import check_agent, tenant_in  # noqa: PLC0415  # --help does not need it

    present, tenants = grants_in(lines), set(map(tenant_in, lines)) - {""}
    for agent in agents_in(each for each in added if each not in present):
        check_agent(agent, tenants)
    return [*lines, *[str(each) for each in added if each not in present]]


@command(grant, "remove")
async def remove_grant(session: Session, line: GrantLine) -> None:
    """Remove a grant."""
    removed = _parse(line)

    def edit(lines: Lines) -> Lines:
        if removed not in grants_in(lines):
            raise error(
                "INVALID_REQUEST", reason="there is no such grant; `mq9 grant list` shows all"
            )
        return [each for each in lines if removed not in grants_in([each])]

    await change_document(session, edit)
    output.result({"removed": str(removed)}, None, as_json=session.json)


@command(grant, "list")
async def list_grants(
    session: Session,
    name: Annotated[
        str | None, argument("Only the grants that apply to this user or to group:NAME.")
    ] = None,
) -> None:
    """List the grants."""
    lines = await read_lines(session)
    grants = grants_in(lines)
    if name is not None:
        users = users_in(lines)
        _check_name(name, users)
        grantees = _principal(name, users).grantees
        grants = [each for each in grants if each.who in grantees]
    output.result(
        {"grants": [str(each) for each in grants]},
        "\n".join(map(str, grants)) or None,
        as_json=session.json,
    )


@command(grant, "explain")
async def explain(
    session: Session,
    name: UserName,
    operation: Annotated[str, argument("send, receive, manage, publish or subscribe.")],
    where: Annotated[str, argument("Address of a mailbox, or a subject.")],
    ip: Annotated[
        str, option(type=_ip_address, help="Client IP address, for grants with a from= condition.")
    ] = "127.0.0.1",
) -> None:
    """Show the ACL line that allows or denies a user's operation."""
    from mq9.access.policy import Policy  # noqa: PLC0415  # --help needs none of these
    from mq9.clock import SystemClock  # noqa: PLC0415
    from mq9.protocol.address import split_token  # noqa: PLC0415

    address, token = split_token(where.encode())
    _parse((name, "may", operation, address.decode()))  # finds typing errors
    if operation not in ("publish", "subscribe") and (names := await read_names(session, address)):
        address = names.in_grants(address.removesuffix(b"@" + names.own))
    policy = Policy("\n".join(await read_lines(session)))
    users = policy.identities.users()
    _check_name(name, users)
    decision = policy.grants.decide(
        _principal(name, users),
        operation,
        address,
        address=ip,
        now_ms=SystemClock().real_ms(),
        is_owner=bool(token),
    )
    result = "permitted" if decision.is_permitted else "forbidden"
    rows = [
        f"{result}: {decision.line or 'no line permits it'}",
        *(f"except: {line}" for line in decision.exceptions),
    ]
    output.result(
        {"result": result, "line": decision.line, "except": decision.exceptions},
        "\n".join(rows),
        as_json=session.json,
    )


@command(grant, "convert")
def convert_grants(
    file: Annotated[str, argument("nats-server configuration file.")],
    account: Annotated[str, option(help="Convert only the users of this account.")] = "",
) -> None:
    """Convert nats-server users and permissions to an mq9 ACL. Unsupported rules go to standard error."""
    from mq9.access import nats_config, nats_users  # noqa: PLC0415  # need a package of the server

    converted = nats_users.convert(nats_config.read(Path(file)), account)
    for note in dict.fromkeys(converted.notes):
        output.note(f"not converted: {note}")
    output.line("\n".join(converted.lines))


def _parse(words: tuple[str, ...]) -> Grant:
    from mq9.access.grants import parse_grant  # noqa: PLC0415  # --help does not need it
    from mq9.access.lines import read_line  # noqa: PLC0415

    try:
        return parse_grant(read_line(" ".join(words)).text)
    except Mq9Error as failure:
        if " ".join(words).startswith(("check ", "pattern ")):
            failure.add_note("`mq9 policy` changes the lines of the content policy.")
        else:
            failure.add_note(
                "Write it in single quotes. Otherwise the shell changes `$access`, `*` and `>`."
            )
        raise


def grants_in(lines: Lines) -> list[Grant]:
    """The grants of a document."""
    from mq9.access.grants import parse_grant  # noqa: PLC0415  # --help does not need it
    from mq9.access.lines import lines_of_kind  # noqa: PLC0415

    return [parse_grant(line.text) for line in lines_of_kind(lines, "grant")]


def _principal(name: str, users: Users) -> Principal:
    """Return the user with this name, or a principal without groups if there is none."""
    from mq9.access.principal import Principal  # noqa: PLC0415  # --help does not need it

    return next((each for each in users if each.name == name), Principal(name))


def _check_subject(where: str) -> None:
    """Warn if the subject of a grant looks like an MQTT topic.

    In the subject of a topic, `/` marks special characters.
    """
    has_levels = any(
        slash and after[:1].isalnum()
        for _, slash, after in (each.partition("/") for each in where.split("."))
    )
    if has_levels or where == "#" or where.endswith(("/#", "/+")) or "/+/" in where:
        output.note(
            f"{where} looks like an MQTT topic, but grants contain subjects: home.*.lamp for home/+/lamp, and > for #."
        )


def _check_name(who: str, users: Users) -> None:
    """Tell the operator if a name is probably a typing error."""
    if users and not any(who in each.grantees for each in users):
        output.note(f"The document contains no user or group {who}; see `mq9 user list`.")
