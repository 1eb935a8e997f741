"""`mq9 mcp` and `mq9 inbox`: the commands for coding agents.

A coding agent uses mq9 as an MCP server. Its hooks run `mq9 inbox --hook`, whose reply reminds the
model of new messages.
"""

import json
import sys
from pathlib import Path
from typing import Annotated, Any

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import option
from mq9.common.files.text_files import read_stdin
from mq9.errors import error

app = click.Group()

Name = Annotated[
    str | None,
    option(
        envvar="MQ9_AGENT", show_envvar=True, help="Agent name; default: the current folder's name."
    ),
]
MailboxOption = Annotated[
    str | None,
    option(
        "--mailbox",
        metavar="ADDRESS",
        envvar="MQ9_MAILBOX",
        show_envvar=True,
        help="Default: derived from its name.",
    ),
]
Description = Annotated[
    str | None,
    option("--description", "-d", metavar="TEXT", help="What the agent can do, for discovery."),
]
Http = Annotated[
    int | None,
    option(
        metavar="PORT",
        type=click.IntRange(0, 65535),
        help="Serve http://127.0.0.1:PORT/mcp; 0: any port.",
    ),
]
Channel = Annotated[
    bool, option(help="Act as a Claude Code channel, so that an incoming message starts a turn.")
]
SealFor = Annotated[
    tuple[str, ...],
    option(
        metavar="AGENT[=NAME]",
        help="Send only to these agents, sealed for their NAME in the agents file; can be repeated.",
    ),
]
MayApprove = Annotated[
    bool, option(help="Let the model answer approvals, also those of its own requests.")
]
Hook = Annotated[
    bool,
    option(
        help="Read a hook event from standard input, and reply to Claude Code, Codex or Cursor."
    ),
]


def _name(name: str | None) -> str:
    return name or Path.cwd().name


@command(app, "mcp")
async def mcp(
    session: Session,
    name: Name = None,
    mailbox: MailboxOption = None,
    description: Description = None,
    http: Http = None,
    channel: Channel = False,
    seal_for: SealFor = (),
    may_approve: MayApprove = False,
) -> None:
    """Run an MCP server, through which a coding agent finds other agents and works with them.

    The MCP host starts this command, and talks to it over standard input and output. With --http,
    start it yourself.
    """
    # The other commands do not need the package `mcp`.
    from mq9.integrations.mcp import listen, serve_http, serve_stdio  # noqa: PLC0415
    from mq9.integrations.tools import AgentTools  # noqa: PLC0415

    if channel and http is not None:
        raise click.UsageError(
            "--channel does not work with --http: Claude Code starts a channel itself"
        )
    client = session.client()
    recipients = (each.partition("=") for each in seal_for)
    tools = AgentTools(
        client,
        _name(name),
        description or f"Coding agent in the project {Path.cwd().name}",
        mailbox=mailbox,
        seal_for={agent: key_name or agent for agent, _, key_name in recipients},
        may_approve=may_approve,
    )
    try:
        if http is None:
            await serve_stdio(tools, has_channel=channel)
        else:
            listener, url = listen(http)
            output.line(url)
            sys.stdout.flush()
            await serve_http(tools, listener)
    finally:
        await client.close()


@command(app, "inbox")
async def inbox(
    session: Session,
    name: Name = None,
    mailbox: MailboxOption = None,
    hook: Hook = False,
) -> None:
    """Count the unread messages of the `mq9 mcp` agent."""
    from mq9.integrations.inbox import unread_messages  # noqa: PLC0415  # not for --help

    event = _hook_event() if hook else {}
    async with session.client() as client:
        agent = client.agent(_name(name), mailbox=mailbox)
        info = await agent.find_mailbox()
    unread = unread_messages(info)
    plural = "" if unread == 1 else "s"
    text = f"{unread} new message{plural} for {agent.address}"
    if not hook:
        output.result({"unread": unread}, text, as_json=session.json)
    elif unread:
        reply = hook_reply(event, f"{text}: call the mq9 tool read_inbox")
        if reply:
            output.json_line(reply)


def _hook_event() -> dict[str, Any]:
    content = read_stdin()
    try:
        return dict(json.loads(content))
    except TypeError, ValueError, RecursionError:
        raise error(
            "INVALID_REQUEST", reason="standard input contains no event of a hook"
        ) from None


def hook_reply(event: dict[str, Any], text: str) -> dict[str, Any] | None:
    """Return the reply with which a hook tells `text` to the model, in the form of its host."""
    name = event.get("hook_event_name", "")
    if name == "stop":  # Cursor
        return {"followup_message": text}
    if name in ("Stop", "SubagentStop"):  # Claude Code, Codex
        if event.get("stop_hook_active"):
            # A hook has made the model continue already. It must be able to end, even if it
            # ignores the inbox.
            return None
        return {"decision": "block", "reason": text}
    if name[:1].islower():  # Cursor
        return {"additional_context": text}
    return {"hookSpecificOutput": {"hookEventName": name, "additionalContext": text}}
