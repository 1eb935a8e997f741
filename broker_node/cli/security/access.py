"""`mq9 user` and `mq9 grant`: who may connect, and what each client may do.

The broker stores both in the access document. Each grant has one line, and so has each credential
of a user. A command reads the document, changes single lines, and writes it back if nobody else has
changed it meanwhile (`change_document`). Comments and the order of the other lines stay.
"""

import sys
from collections.abc import Callable, Iterable
from json import detect_encoding
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX
from mq9.common.files.text_files import STDIN, bare_token, decode_text, lines_of, read_stdin
from mq9.errors import Forbidden, Mq9Error, RequestError, error

if TYPE_CHECKING:
    from broker_node.access.rules.grants import Grant
    from broker_node.access.rules.principal import Principal
    from mq9.client.client import Client
    from mq9.common.config.peers import ClusterNames

app = click.Group()
user = Verbs("user", help="Add, remove and list the users that may connect.")
grant = Verbs("grant", help="Add, remove, list and explain grants, the rules of the ACL.")
app.add_command(user)
app.add_command(grant)

NO_PEERS = "`@` counts as a part of the name. For a mailbox of another cluster, write '$peers.CLUSTER.ADDRESS'."

Lines = list[str]
Users = dict["Principal", list[str]]  # the credentials of each user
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


async def _read_document(client: Client) -> str:
    try:
        return await client.access_get()
    except Forbidden as failure:
        if "$access" in failure.text:
            failure.add_note(
                "Connect as a user who may manage $access, or with the token or password in the broker's settings."
            )
        raise


async def read_lines(session: Session) -> Lines:
    """Return the lines of the access document."""
    async with session.client() as client:
        return list(lines_of(await _read_document(client)))


async def read_names(session: Session, address: bytes) -> ClusterNames | None:
    """Return the names of this cluster and of its peers, if the address can contain one."""
    from mq9.common.config.peers import ClusterNames  # noqa: PLC0415  # --help does not need it

    if b"@" not in address:
        return None
    async with session.client() as client:
        try:
            reply = await client.command("PEER.STATUS", fields={})
        except RequestError as failure:  # no grant
            output.note(f"{failure.text}\n{NO_PEERS}")
            return None
    return ClusterNames.of(reply["cluster"], ",".join(peer["name"] for peer in reply["peers"]))


async def change_document(session: Session, edit: Callable[[Lines], Lines]) -> Lines:
    """Let `edit` change the lines of the access document, and return the new lines.

    `edit` runs again if somebody else has changed the document meanwhile. It must return a new
    list, and leave its argument as it is.
    """
    from mq9.client.transport.retry import Attempts  # noqa: PLC0415  # not for --help

    async with session.client() as client:

        async def attempt() -> Lines:
            document = await _read_document(client)
            before = list(lines_of(document))
            lines = edit(before)
            if lines != before:
                await client.access_set("".join(f"{line}\n" for line in lines), document)
            return lines

        return await Attempts(session.timeout).run(attempt)


# --- Users ----------------------------------------------------------------------------------------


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
    from broker_node.access.rules.agent_grants import agent_grants  # noqa: PLC0415  # --help does not need it

    grants = [] if agent is None else agent_grants(name, agent, caller, calls)
    api_key = None
    if new_password:
        credential = f"password={_hash_of_new_password()}"
    elif key:
        from broker_node.access.rules.identities import new_api_key  # noqa: PLC0415  # --help does not need it

        api_key, line = new_api_key(name)
        credential = line.split()[-1]
    elif nkey is not None:
        credential = f"nkey={_public_key(nkey)}"
    else:
        credential = f"certificate={certificate}"

    def edit(lines: Lines) -> Lines:
        return _with_grants(_with_credential(lines, name, group, credential), grants)

    lines = await change_document(session, edit)
    output.result({"added": name, "key": api_key}, api_key, as_json=session.json)
    for who in caller:
        _note_if_unknown(who, users_in(lines))


def _with_credential(lines: Lines, name: str, new_groups: Iterable[str], credential: str) -> Lines:
    """Return the document with a line for this credential. The user keeps its other groups.

    The line replaces one that `mq9 user list` shows in the same way, such as an earlier password.
    """
    groups = ",".join(sorted(_principal(name, users_in(lines)).groups.union(new_groups)))
    words = ("user", name, f"groups={groups}" if groups else "", credential)
    added = " ".join(filter(None, words))
    for index, line in enumerate(lines):
        if _credential(line, name) == _credential(added, name):
            return [*lines[:index], added, *lines[index + 1 :]]
    return [*lines, added]


def _public_key(word: str) -> str:
    """Return the public nkey of the credentials file `word`, or else `word` itself."""
    if not Path(word).is_file():
        return word
    from mq9.client.transport.credentials import signed_fields  # noqa: PLC0415  # not for --help

    return signed_fields(word, "")["nkey"]


def _hash_of_new_password() -> str:
    from broker_node.access.rules.passwords import hash_password  # noqa: PLC0415  # needs a package of the server

    if sys.stdin.isatty():
        return hash_password(
            click.prompt("New password", hide_input=True, confirmation_prompt=True, err=True)
        )
    line = sys.stdin.buffer.readline(SECRET_FILE_BYTES_MAX + 1)
    if len(line) > SECRET_FILE_BYTES_MAX:
        reason = f"the password exceeds the limit of {SECRET_FILE_BYTES_MAX:,} bytes"
        raise error("INVALID_REQUEST", reason=reason)
    # In UTF-16, a line end has more than one byte, so `readline` can stop inside of it.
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
    """Return the user's credential in a line, as `mq9 user list` shows it, or an empty text."""
    for principal, credentials in users_in([line]).items():
        if principal.name == name:
            return credentials[0]
    return ""


@command(user, "remove")
async def remove_user(
    session: Session,
    name: UserName,
    credential: Annotated[
        str, argument("Remove only this credential, for example key=ID; see `mq9 user list`.")
    ] = "",
) -> None:
    """Remove a user. The broker closes the connections that used the removed credentials."""

    def is_removed(line: str) -> bool:
        found = _credential(line, name)
        return found == credential if credential else bool(found)

    def edit(lines: Lines) -> Lines:
        kept = [line for line in lines if not is_removed(line)]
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
    is_gone = _principal(name, users) not in users
    if is_gone and any(each.who == name for each in grants_in(lines)):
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
    """Return the users of the document, with their credentials."""
    from broker_node.access.rules.identities import Identities  # noqa: PLC0415  # --help does not need it

    return Identities(lines).users()


# --- Grants ---------------------------------------------------------------------------------------


@command(grant, "add")
async def add_grant(session: Session, line: GrantLine) -> None:
    """Add one or more grants, each quoted or on its own line."""
    from mq9.access.lines import read_line  # noqa: PLC0415  # --help does not need it

    # The arguments are either quoted grants, or the words of one grant.
    are_quoted = all(" " in word for word in line)
    texts = line if are_quoted else (_joined(line),)
    given_lines = (each for text in texts for each in lines_of(text))
    added = [_parse_grant(each) for each in given_lines if read_line(each).kind]
    if not added:
        raise click.UsageError("there is no grant in this text")
    lines = await change_document(session, lambda lines: _with_grants(lines, added))
    output.result({"added": "\n".join(map(str, added))}, None, as_json=session.json)
    for each in added:
        _note_if_unknown(each.who, users_in(lines))
        _note_if_mqtt_topic(each.where.decode())


def _joined(words: tuple[str, ...]) -> str:
    """Return the words of one grant as a line. A shell removes the quotes around a group's name."""
    from broker_node.access.rules.principal import word_for  # noqa: PLC0415  # --help does not need it

    who, *rest = words
    return " ".join((word_for(who), *rest) if rest[:1] in (["may"], ["never"]) else words)


@command(grant, "agent")
async def grant_agent(
    session: Session,
    who: Annotated[str, argument("The user that runs the agent, or group:NAME.")],
    agent: Annotated[str | None, argument("Agent name; default: that of the user.")] = None,
    caller: Callers = (),
    calls: Calls = (),
) -> None:
    """Add and print the least-privilege grants for running an agent."""
    from broker_node.access.rules.agent_grants import agent_grants  # noqa: PLC0415  # --help does not need it
    from broker_node.access.rules.principal import word_for  # noqa: PLC0415

    if agent is None:
        agent = who.removeprefix("group:")
    added = agent_grants(word_for(who), agent, map(word_for, caller), calls)
    lines = await change_document(session, lambda lines: _with_grants(lines, added))
    text = "\n".join(map(str, added))
    output.result({"added": text}, text, as_json=session.json)
    for each in (who, *caller):
        _note_if_unknown(each, users_in(lines))


def agents_in(grants: Iterable[Grant]) -> list[str]:
    """Return the agents that these grants permit to run, and name without a wildcard."""
    agents = []
    for each in grants:
        if "manage" not in each.operations or each.is_never:
            continue
        where = each.where.decode()
        has_wildcard = "*" in where or ">" in where
        if where.startswith("$agents.") and not has_wildcard:
            agents.append(where.removeprefix("$agents."))
    return agents


def _with_grants(lines: Lines, added: list[Grant]) -> Lines:
    """Return the document with those of the `added` grants that it lacks, at its end."""
    from mq9.access.tenants import check_agent, tenant_in  # noqa: PLC0415  # not for --help

    present = grants_in(lines)
    missing = [each for each in added if each not in present]
    tenants = set(map(tenant_in, lines)) - {""}
    for agent in agents_in(missing):
        check_agent(agent, tenants)
    return [*lines, *map(str, missing)]


@command(grant, "remove")
async def remove_grant(session: Session, line: GrantLine) -> None:
    """Remove a grant."""
    removed = _parse_grant(_joined(line))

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
        _note_if_unknown(name, users)
        grantees = _principal(name, users).grantees
        grants = [each for each in grants if each.who in grantees]
    texts = [str(each) for each in grants]
    output.result({"grants": texts}, "\n".join(texts) or None, as_json=session.json)


@command(grant, "explain")
async def explain(
    session: Session,
    name: Annotated[str, argument("User name, or - to read an access token from standard input.")],
    operation: Annotated[str, argument("send, receive, manage, publish or subscribe.")],
    where: Annotated[str, argument("Address of a mailbox, or a subject.")],
    ip: Annotated[
        str, option(type=_ip_address, help="Client IP address, for grants with a from= condition.")
    ] = "127.0.0.1",
    group: Annotated[
        tuple[str, ...], option(help="A group that the user's access token has; can be repeated.")
    ] = (),
) -> None:
    """Show the ACL line that allows or denies a user's operation."""
    from broker_node.access.rules.policy import Policy  # noqa: PLC0415  # --help needs none of these
    from broker_node.access.rules.principal import word_for  # noqa: PLC0415
    from mq9.common.base.clock import SystemClock  # noqa: PLC0415
    from mq9.protocol.address import split_token  # noqa: PLC0415

    address, token = split_token(where.encode())
    _parse_grant(
        f"{word_for(name)} may {operation} {address.decode()}"
    )  # This finds typing errors.
    is_subject = operation in ("publish", "subscribe")
    clusters = None if is_subject else await read_names(session, address)
    if clusters:
        address = clusters.in_grants(address.removesuffix(b"@" + clusters.own))
    policy = Policy("\n".join(await read_lines(session)))
    users = policy.identities.users()
    if name == STDIN:
        principal = await _principal_of_token(session)
    else:
        principal = _principal(name, users)
        if not group:
            _note_if_unknown(name, users)
    decision = policy.grants.decide(
        principal._replace(groups=principal.groups.union(group)),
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


async def _principal_of_token(session: Session) -> Principal:
    """Let the broker read the access token on standard input. Raises FORBIDDEN with its reason."""
    from broker_node.access.rules.principal import WORD_PREFIX, Principal  # noqa: PLC0415  # not for --help

    token = bare_token(decode_text(read_stdin(SECRET_FILE_BYTES_MAX)).strip())
    if not token:
        raise click.UsageError("standard input has no access token")
    async with session.client() as client:
        verdict = (await client.command("ACCESS.GET", fields={"token": token}))["token"]
    if "user" not in verdict:
        raise error("FORBIDDEN", reason=f"the access token is not valid: {verdict['reason']}")
    groups = [each for each in verdict["groups"] if not each.startswith(WORD_PREFIX)]
    output.note(f"The token names the user {verdict['user']}, with the groups {groups}.")
    if verdict["reason"]:
        output.note(f"It is valid, but {verdict['reason']}.")
    return Principal(verdict["user"], frozenset(verdict["groups"]))


@command(grant, "convert")
def convert_grants(
    file: Annotated[str, argument("nats-server configuration file.")],
    account: Annotated[str, option(help="Convert only the users of this account.")] = "",
) -> None:
    """Convert nats-server users and permissions to an mq9 ACL.
    Unsupported rules go to standard error.
    """
    from broker_node.access.rules import nats_config, nats_users  # noqa: PLC0415  # need a package of the server

    converted = nats_users.convert(nats_config.read(Path(file)), account)
    for note in dict.fromkeys(converted.notes):
        output.note(f"not converted: {note}")
    output.line("\n".join(converted.lines))


def _parse_grant(text: str) -> Grant:
    """Parse a grant from the command line. An error gets advice about its likely cause."""
    from broker_node.access.rules.grants import parse_grant  # noqa: PLC0415  # --help does not need it
    from mq9.access.lines import read_line  # noqa: PLC0415

    try:
        return parse_grant(read_line(text).text)
    except Mq9Error as failure:
        if text.startswith(("check ", "pattern ")):
            failure.add_note("`mq9 policy` changes the lines of the content policy.")
        else:
            failure.add_note(
                "Write it in single quotes. Otherwise the shell changes `$access`, `*` and `>`."
            )
        raise


def grants_in(lines: Lines) -> list[Grant]:
    """Return the grants of the document."""
    from broker_node.access.rules.grants import parse_grant  # noqa: PLC0415  # --help does not need it
    from mq9.access.lines import lines_of_kind  # noqa: PLC0415

    return [parse_grant(line.text) for line in lines_of_kind(lines, "grant")]


def _principal(name: str, users: Users) -> Principal:
    """Return the user with this name, or a principal without groups if there is none."""
    from broker_node.access.rules.principal import Principal, grantee_in  # noqa: PLC0415  # not for --help

    return next((each for each in users if each.name == name), Principal(grantee_in(name)))


def _note_if_mqtt_topic(where: str) -> None:
    """Warn if the subject of a grant looks like an MQTT topic.

    A `/` alone does not show this, because it marks special characters in the subject of a topic.
    """
    after_slashes = (token.partition("/")[2] for token in where.split("."))
    has_levels = any(text[:1].isalnum() for text in after_slashes)
    has_mqtt_wildcard = where == "#" or where.endswith(("/#", "/+")) or "/+/" in where
    if has_levels or has_mqtt_wildcard:
        output.note(
            f"{where} looks like an MQTT topic, but grants contain subjects: home.*.lamp for home/+/lamp, and > for #."
        )


def _note_if_unknown(who: str, users: Users) -> None:
    """Tell the operator if a name is probably a typing error."""
    if users and not any(who in each.grantees for each in users):
        output.note(f"The document contains no user or group {who}; see `mq9 user list`.")
