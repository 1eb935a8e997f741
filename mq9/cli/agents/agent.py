"""`mq9 agent`: the registry of agents.

This module declares all verbs. The longer ones continue in `agent_files.py` and `agent_load.py`
(`load`, `import`), `agent_route.py`, `agent_show.py` and `signing.py`.
"""

import os
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import click

from mq9.cli.common import delivery_pause, output
from mq9.cli.common.arguments import duration
from mq9.cli.common.capability import (
    MinConfidence,
    Owner,
    RoutingOptions,
    Verified,
    WaitForOffline,
    share,
)
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.cli.common.updates import UpdateCount, print_updates
from mq9.common.config.limits import GUARD_PIECE_CHARS, GUARD_TASK_KEEP_S
from mq9.errors import Forbidden, error
from mq9.protocol.agent_status import status_text

if TYPE_CHECKING:
    from mq9.cli.agents.agent_load import AgentLoader
    from mq9.client.client import Client
    from mq9.client.data.message import Agents

app = Verbs(help="Register, update, find and list agents.")

_SUMMARY_CHARS_MAX: Final = 100

Name = Annotated[str, argument("Agent name.")]
MailboxOption = Annotated[
    str | None,
    option(
        "--mailbox", metavar="ADDRESS", help="The agent's mailbox; default: derived from its name."
    ),
]
OwnerOption = Annotated[
    str | None,
    option(
        "--mailbox", metavar="ADDRESS", help="The agent's full address, if its mailbox is private."
    ),
]
Replaces = Annotated[
    str | None, option(metavar="NAME", help="Exclude this agent, and take over its routed work.")
]
Temporary = Annotated[bool, option(help="Let routing forget the agent as soon as it stops.")]
Ttl = Annotated[
    float,
    option(type=duration, help="Remove the agent after this long without a report; 0: never."),
]
Tags = Annotated[tuple[str, ...], option("--tag", "-t", help="Tag; can be repeated.")]
Status = Annotated[str | None, option(help="Only agents with this status, such as stopped.")]
Limit = Annotated[
    int, option("--limit", "-n", type=click.IntRange(1), help="Maximum number of agents.")
]
AllowPrivate = Annotated[bool, option(help="Also allow URLs in private networks.")]
OptionalLimit = Annotated[
    int | None, option("--limit", "-n", type=click.IntRange(1), help="Maximum number of agents.")
]
Page = Annotated[int, option(type=click.IntRange(1), help="Page number; --limit is the page size.")]
OptionalPage = Annotated[
    int | None, option(type=click.IntRange(1), help="Page number; --limit is the page size.")
]
_PAGE_SIZE: Final = 100  # for --page without --limit


@command(app, "register")
async def register(
    session: Session,
    name: Name,
    mailbox: MailboxOption = None,
    description: Annotated[
        str | None,
        option("--description", "-d", metavar="TEXT", help="What the agent can do, for discovery."),
    ] = None,
    card: Annotated[
        Path | None,
        option(metavar="FILE", help="AgentCard or other definition; '-' is standard input."),
    ] = None,
    tag: Tags = (),
    ttl: Ttl = 0,
    replaces: Replaces = None,
    temporary: Temporary = False,
) -> None:
    """Register or replace an agent, and print its address."""
    body: dict[str, Any] = {
        "name": name,
        "mailbox": mailbox,
        "payload": description,
        "tags": tag or None,
    }
    if card is not None:
        from mq9.cli.agents.agent_files import read_card, source_hash  # noqa: PLC0415  # not for --help

        body["agent_card"] = read_card(card, name)
        body["source_hash"] = source_hash(str(card))
    async with session.client() as client:
        address = await client.agent_register(
            {**body, "ttl": round(ttl) or None}, replaces=replaces, temporary=temporary
        )
    output.result({"registered": name, "mailbox": address}, address, as_json=session.json)


@command(app, "sign")
def sign(
    card: Annotated[str, argument("File with the card, as JSON; '-' is standard input.")],
    key: Annotated[Path, option(metavar="FILE", required=True, help="Private key, as PEM or JWK.")],
    new_key: Annotated[bool, option(help="Generate the --key file.")] = False,
    kid: Annotated[
        str, option(metavar="ID", help="Key id in your key set; default: its did:key.")
    ] = "",
    name: Annotated[
        str, option(help="Sign for the agent with this name; default: the name on the card.")
    ] = "",
    mailbox: Annotated[
        str,
        option(
            metavar="ADDRESS", help="Sign for this mailbox; default: that of the card or the name."
        ),
    ] = "",
) -> None:
    """Sign a card and print it. Needs no broker."""
    from mq9.cards.signatures import Binding  # noqa: PLC0415  # --help needs none of these
    from mq9.cli.common.signing import print_signed  # noqa: PLC0415
    from mq9.protocol.address import public_address  # noqa: PLC0415

    print_signed(card, key, Binding(name, public_address(mailbox)), kid, is_new_key=new_key)


@command(app, "report")
async def report(
    session: Session,
    name: Name,
    mailbox: OwnerOption = None,
    status: Annotated[str | None, option(help="Status in one word.")] = None,
    info: Annotated[str | None, option(metavar="TEXT", help="Status in one sentence.")] = None,
    field: Annotated[
        tuple[str, ...],
        option("--field", "-f", metavar="NAME=VALUE", help="Additional field; can be repeated."),
    ] = (),
) -> None:
    """Send an agent's heartbeat and status."""
    body: dict[str, Any] = {"name": name, "mailbox": mailbox, "status": status, "report_info": info}
    for each in field:
        key, equals, value = each.partition("=")
        if not equals:
            raise click.UsageError(f"{each!r} is not NAME=VALUE")
        body[key] = value
    async with session.client() as client:
        await _as_owner(client, name, lambda: client.agent_report(body))
    output.result({"reported": name}, None, as_json=session.json)


@command(app, "unregister")
async def unregister(session: Session, name: Name, mailbox: OwnerOption = None) -> None:
    """Remove an agent from the registry, and release its name."""
    async with session.client() as client:
        await _as_owner(client, name, lambda: _release(client, name, mailbox))
    output.result({"unregistered": name}, None, as_json=session.json)


command(app, "pause")(delivery_pause.pause)
command(app, "resume")(delivery_pause.resume)


@command(app, "exclude")
async def exclude(
    session: Session,
    name: Name,
    successor: Annotated[
        str | None,
        option(metavar="NAME", help="Give its routed requests and waiting tasks to this agent."),
    ] = None,
) -> None:
    """Take an agent out of routing and discovery, until `mq9 agent restore`."""
    async with session.client() as client:
        if successor:
            await _check_successor(client, successor)
        await client.agent_exclude(name, successor=successor)
    output.result({"excluded": name}, None, as_json=session.json)


@command(app, "revoke")
async def revoke(session: Session, name: Name) -> None:
    """Exclude an agent and mark it as revoked, until `mq9 agent restore`."""
    async with session.client() as client:
        await client.agent_revoke(name)
    output.result({"revoked": name}, None, as_json=session.json)


@command(app, "restore")
async def restore(session: Session, name: Name) -> None:
    """Undo `mq9 agent exclude` or `mq9 agent revoke`."""
    async with session.client() as client:
        await client.agent_restore(name)
    output.result({"restored": name}, None, as_json=session.json)


async def _check_successor(client: Client, name: str) -> None:
    """Raise NotFound for a misspelt name. The broker accepts any, because it may register later."""
    reply = await client.command("AGENT.DISCOVER", fields={"name": name, "status": "any"})
    if not reply["agents"]:
        failure = error("AGENT_NOT_FOUND")
        failure.add_note(f"The successor {name!r} is not registered; start it first.")
        raise failure


async def _release(client: Client, name: str, mailbox: str | None) -> None:
    """Unregister an agent, and release its name."""
    fields = {"name": name, "mailbox": mailbox or client.own_agents.get(name), "release": True}
    await client.command("AGENT.UNREGISTER", fields=fields)


async def _as_owner(client: Client, name: str, send: Callable[[], Awaitable[None]]) -> None:
    """Send a request about an agent, and repeat it as its owner if it is forbidden.

    If the agent belongs to the agent key of this user, the second request has its complete address.
    """
    try:
        await send()
    except Forbidden:
        info = await client.agent(name).find_mailbox()
        if info is None:
            raise
        client.own_agents[name] = info.mail_address
        await send()


@command(app, "discover")
async def discover(
    session: Session,
    text: Annotated[str, argument("The task, in words.")],
    keywords: Annotated[
        bool, option(help="Use full-text search only, without semantic search.")
    ] = False,
    explain: Annotated[bool, option(help="Show what matches instead of the description.")] = False,
    clusters: Annotated[bool, option(help="Also search peer clusters.")] = False,
    tag: Tags = (),
    status: Status = None,
    owner: Owner = None,
    verified: Verified = False,
    limit: Limit = 10,
    page: Page = 1,
) -> None:
    """Find agents for a task by semantic search, best match first."""
    async with session.client() as client:
        agents = await client.agent_discover(
            text,
            keywords=keywords,
            tags=tag,
            status=status,
            limit=limit,
            page=page,
            explain=explain,
            clusters=clusters,
            owner=owner,
            verified=verified,
            pauses=True,
        )
    _print_agents(session, agents)


@command(app, "route")
async def route(
    session: Session,
    text: Annotated[str | None, argument("The task, in words; or a file as for --file.")] = None,
    file: Annotated[
        str | None,
        option(
            "--file",
            "-f",
            metavar="FILE",
            help="Requests and expected agents; '-' is standard input.",
        ),
    ] = None,
    tag: Tags = (),
    owner: Owner = None,
    verified: Verified = False,
    min_confidence: MinConfidence = None,
    wait_for_offline: WaitForOffline = False,
    min_accuracy: Annotated[
        float | None,
        option(type=share, metavar="0..1", help="Fail if the accuracy on the file is lower."),
    ] = None,
) -> None:
    """Show which agent would get a task, and why, without sending it.
    For a CSV or JSON Lines file with the columns `request` and `agent`, print the accuracy and the
    agents that get confused. An empty `agent` expects a refusal.
    """
    from mq9.cli.agents import agent_route  # noqa: PLC0415  # --help needs neither
    from mq9.cli.common import labelled_requests  # noqa: PLC0415  # --help needs neither

    if (text is None) == (file is None):
        raise click.UsageError("give either TEXT or --file")
    choice = RoutingOptions(
        tags=tag,
        owner=owner,
        verified=verified,
        min_confidence=min_confidence,
        wait_for_offline=wait_for_offline,
    )
    if text is None or labelled_requests.is_file(text):
        requests = labelled_requests.read(file or text or "")
        await agent_route.evaluate(session, requests, choice, min_accuracy or 0)
    elif min_accuracy is not None:
        raise click.UsageError("--min-accuracy needs a file")
    else:
        await agent_route.show(session, choice.capability(text))


Endpoint = Annotated[
    str, option(metavar="URL", required=True, help="OpenAI-compatible service, up to /v1.")
]
ChatModelName = Annotated[str, option(required=True, help="Chat model of this service.")]
Questions = Annotated[
    int, option("--concurrency", "-c", type=click.IntRange(1), help="Concurrent questions.")
]


@command(app, "judge")
async def judge(
    session: Session,
    endpoint: Endpoint,
    model: ChatModelName,
    name: Annotated[str, option(help="Agent name, as in the broker's --routing-judge.")] = "judge",
    concurrency: Questions = 16,
) -> None:
    """Run an agent that decides the close calls of routing with a language model.
    Start the broker with `--routing-judge judge`. MQ9_JUDGE_KEY is the key of the service.
    """
    from mq9.integrations.chat_judge import ChatJudge  # noqa: PLC0415  # --help does not need it

    try:
        chat = ChatJudge(endpoint, model, os.environ.get("MQ9_JUDGE_KEY", ""), concurrency)
    except ValueError as failure:
        raise click.BadParameter(str(failure), param_hint="--endpoint") from None
    await _run_referee(session, name, "Decides the close calls of routing", chat.work, concurrency)


@command(app, "guard")
async def guard(
    session: Session,
    endpoint: Endpoint,
    model: ChatModelName,
    rule: Annotated[str, option(required=True, help="What messages must not do, in plain words.")],
    action: Annotated[
        str,
        option(type=click.Choice(["reject", "quarantine", "tag"]), help="For a broken rule."),
    ] = "reject",
    name: Annotated[str, option(help="Agent name, as in guard= of the policy.")] = "guard",
    concurrency: Questions = 16,
    piece_chars: Annotated[
        int, option(type=click.IntRange(100), help="The model reads longer texts in pieces.")
    ] = GUARD_PIECE_CHARS,
) -> None:
    """Run an agent that checks messages against a rule with a language model.
    Use it with `mq9 policy add 'check ADDRESS guard=guard'`. MQ9_GUARD_KEY is the service's key.
    """
    from mq9.integrations.chat_guard import ChatGuard, log  # noqa: PLC0415  # --help needs neither
    from mq9.integrations.chat_model import ChatModel  # noqa: PLC0415

    if not rule.strip():
        raise click.BadParameter("it is empty", param_hint="--rule")
    try:
        chat = ChatModel(endpoint, model, os.environ.get("MQ9_GUARD_KEY", ""), log, concurrency)
    except ValueError as failure:
        raise click.BadParameter(str(failure), param_hint="--endpoint") from None
    decide = ChatGuard(chat, rule, action, piece_chars).work
    description = "Checks messages for the content policy"
    await _run_referee(session, name, description, decide, concurrency, GUARD_TASK_KEEP_S)


async def _run_referee(
    session: Session,
    name: str,
    description: str,
    decide: Callable[..., str],
    concurrency: int,
    task_keep_s: int | None = None,
) -> None:
    """Run a judge or a guard: an agent that answers the questions of the broker with `decide`."""
    async with (
        session.client() as client,
        client.agent(name, description, task_keep_s=task_keep_s) as me,
    ):
        worker = me.work(decide, concurrency=concurrency)
        fields = {"agent": me.name, "mail_address": me.address}
        output.result(fields, f"agent {me.name} ready at {me.address}", as_json=session.json)
        sys.stdout.flush()
        await worker


@command(app, "ls")
async def ls(
    session: Session,
    tag: Tags = (),
    status: Status = None,
    owner: Owner = None,
    verified: Verified = False,
    limit: OptionalLimit = None,
    page: OptionalPage = None,
    all_: Annotated[bool, option("--all", "-a", help="Also offline and stopped agents.")] = False,
) -> None:
    """List agents, newest first."""
    if all_ and status:
        raise click.UsageError("give either --all or --status")
    from mq9.cli.agents.agent_list import all_pages  # noqa: PLC0415  # --help does not need it

    status = "any,stopped" if all_ else status
    filters: dict[str, Any] = {
        "tags": tag,
        "status": status,
        "owner": owner,
        "verified": verified,
        "pauses": True,
    }
    async with session.client() as client:
        if limit is None and page is None:
            agents = await all_pages(client, filters)
        else:
            agents = await client.agent_discover(
                limit=limit or _PAGE_SIZE, page=page or 1, **filters
            )
        _print_agents(session, agents)


@command(app, "show")
async def show(session: Session, name: Name) -> None:
    """Show an agent's card, status and backlog, also if it has stopped."""
    from mq9.cli.agents import agent_show  # noqa: PLC0415  # --help does not need it

    await agent_show.show(session, name)


@command(app, "watch")
async def watch(
    session: Session,
    prefix: Annotated[str | None, option(help="Only names with this prefix.")] = None,
    count: UpdateCount = 0,
) -> None:
    """Print all agents, also offline ones, and then their changes."""
    from mq9.cli.agents.agent_pauses import with_pauses  # noqa: PLC0415  # --help does not need it

    def columns(agent: dict[str, Any]) -> tuple[str, ...]:
        return agent["name"], status_text(agent), _summary(agent)

    async with session.client() as client:
        updates = with_pauses(client, client.agent_watch(prefix=prefix))
        await print_updates(updates, columns, count, as_json=session.json)


def _print_agents(session: Session, agents: Agents) -> None:
    if agents.partial:
        output.note("agents may be missing, because a broker or another cluster has not replied")
    if session.json:
        marks = output.partial(agents.partial or agents.total > len(agents))
        output.json_line({"agents": list(agents), "total": agents.total, **marks})
        return
    has_signers = any(agent.get("signer") for agent in agents)
    is_explained = any("match" in agent for agent in agents)
    titles = ["NAME", "MAILBOX", "STATUS", "SCORE"]
    if has_signers:
        titles.append("SIGNER")
    titles.append("MATCH" if is_explained else "DESCRIPTION")
    output.table(titles, [_agent_row(agent, with_signer=has_signers) for agent in agents])
    if agents.total > len(agents):
        output.note(f"{len(agents)} of {agents.total}")


def _agent_row(agent: dict[str, Any], *, with_signer: bool) -> list[str]:
    row = [agent.get("name", ""), agent.get("mailbox", ""), status_text(agent), _score(agent)]
    if with_signer:
        row.append(agent.get("signer") or "-")
    row.append(_summary(agent))
    return row


def _score(agent: dict[str, Any]) -> str:
    score = agent.get("score")
    return f"{score:.3f}" if isinstance(score, int | float) and score else "-"


def _summary(agent: dict[str, Any]) -> str:
    """Return the matching text or the description of an agent, as one short line."""
    match = agent.get("match")
    if match:
        passage = match.get("sentence") or ", ".join(match["words"])
        text = ": ".join(filter(None, (match.get("skill"), passage)))
    else:
        text = str(agent.get("description") or agent.get("payload") or "")
    text = " ".join(text.split())
    return text if len(text) <= _SUMMARY_CHARS_MAX else text[: _SUMMARY_CHARS_MAX - 1] + "…"


@command(app, "load")
async def load(
    session: Session,
    file: Annotated[
        str, argument("File, folder or URL with definitions of agents; '-' is standard input.")
    ],
    ttl: Annotated[
        float, option(type=duration, help="Default TTL of the agents; 0: never expire.")
    ] = 0,
    allow_private: AllowPrivate = False,
) -> None:
    """Register all agents in a file, folder or URL."""
    loader = await _read_definitions(session, file, allow_private=allow_private, ttl=ttl)
    await loader.run(session)
    count = len(loader.registered)
    loader.finish({"registered": count}, f"{count} registered", as_json=session.json)


@command(app, "import")
async def import_(
    session: Session,
    url: Annotated[
        str,
        argument(
            "URL of an AgentCard or another definition, a host that publishes one, a file or a folder."
        ),
    ],
    name: Annotated[str | None, option(help="Agent name; default: the name on the card.")] = None,
    mailbox: MailboxOption = None,
    ttl: Ttl = 0,
    allow_private: AllowPrivate = False,
) -> None:
    """Register an agent by its published AgentCard (A2A: /.well-known/agent-card.json)."""
    loader = await _read_definitions(
        session, url, is_host=True, allow_private=allow_private, ttl=ttl
    )
    reader = loader.reader
    if not (reader.found or reader.problems):
        raise error("INVALID_REQUEST", reason=f"{url} describes no agent")
    agent = reader.single_agent(name)
    if agent is not None:
        reader.found = [agent.with_fields(mailbox=mailbox) if mailbox else agent]
    elif name or mailbox:
        raise click.UsageError(
            f"--name and --mailbox are for one agent, and {url} describes {len(reader.found)}"
        )
    await loader.run(session)
    names = loader.registered
    values: dict[str, Any] = {"registered": names}
    if agent is not None and names:
        values = {"registered": names[0], "agent_card": agent.card}
    loader.finish(values, "\n".join(names), as_json=session.json)


async def _read_definitions(
    session: Session, source: str, *, is_host: bool = False, allow_private: bool, ttl: float
) -> AgentLoader:
    """Find the definitions of agents at `source`, and return the loader that registers them."""
    import asyncio  # noqa: PLC0415  # --help needs none of these

    from mq9.cli.agents.agent_files import DefinitionReader, source_hash  # noqa: PLC0415
    from mq9.cli.agents.agent_load import AgentLoader  # noqa: PLC0415

    reader = DefinitionReader(allow_private=allow_private, timeout_s=session.timeout)
    await asyncio.to_thread(reader.read, source, is_host=is_host)
    return AgentLoader(reader, round(ttl), source_hash(source))
