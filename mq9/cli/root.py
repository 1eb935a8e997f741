"""The table of nouns, and the root command `mq9`.

A noun's module is imported when the noun is used, completed, or listed in `mq9 --help`.
"""

import os
from collections.abc import Iterator
from difflib import get_close_matches
from importlib import import_module
from pathlib import Path
from typing import Final

import click
from click.shell_completion import get_completion_class

from mq9 import __version__
from mq9.cli.common.command import Session
from mq9.cli.common.connection import context_option
from mq9.cli.common.parameters import connection_options

# The sections of `--help`, the most used first. Each one maps a noun to the module whose group
# `app` contains it.
SECTIONS: Final = {
    "Start here": {
        "server": "broker_node.cli.servers.server",
        "work": "mq9.cli.tasks.work",
        "task": "mq9.cli.tasks.task",
        "console": "broker_node.cli.diagnosis.console",
    },
    "Mailboxes and messages": {
        "mailbox": "mq9.cli.mailboxes.mailbox",
        "send": "mq9.cli.messages.send",
        "fetch": "mq9.cli.messages.fetch",
        "watch": "mq9.cli.messages.watch",
        "query": "mq9.cli.messages.fetch",
        "ack": "mq9.cli.messages.ack",
        "delete": "mq9.cli.messages.ack",
        "dlq": "mq9.cli.mailboxes.dlq",
        "schedule": "mq9.cli.messages.schedule",
        "delayed": "mq9.cli.messages.delayed",
        "webhook": "mq9.cli.mailboxes.webhook",
    },
    "Agents": {
        "agent": "mq9.cli.agents.agent",
        "mcp": "mq9.cli.agents.coding_agent",
        "inbox": "mq9.cli.agents.coding_agent",
        "a2a": "mq9.cli.agents.a2a",
    },
    "Access": {
        "context": "broker_node.cli.security.context",
        "user": "broker_node.cli.security.access",
        "grant": "broker_node.cli.security.access",
        "policy": "broker_node.cli.security.policy",
        "key": "broker_node.cli.security.key",
        "audit": "broker_node.cli.security.audit",
        "tenant": "broker_node.cli.security.tenant",
    },
    "Diagnosis": {
        "top": "broker_node.cli.diagnosis.top",
        "check": "broker_node.cli.diagnosis.check",
        "errors": "broker_node.cli.diagnosis.errors",
        "bench": "broker_node.cli.diagnosis.bench",
        "version": "broker_node.cli.diagnosis.version",
    },
    "Clusters": {
        "cluster": "broker_node.cli.clusters.cluster",
        "broker": "broker_node.cli.servers.server",
        "meta": "broker_node.cli.servers.server",
        "peers": "broker_node.cli.clusters.peers",
    },
    "Data directories": {
        "backup": "broker_node.cli.directories.backup",
        "restore": "broker_node.cli.directories.backup",
        "verify": "broker_node.cli.directories.verify",
        "repair": "broker_node.cli.directories.verify",
        "trim": "broker_node.cli.directories.trim",
    },
    "JetStream and MQTT": {
        "stream": "mq9.cli.protocols.jetstream",
        "bucket": "mq9.cli.protocols.jetstream",
        "mqtt": "mq9.cli.protocols.mqtt",
    },
}
MODULES: Final = {noun: module for section in SECTIONS.values() for noun, module in section.items()}
STARTUP_FILES: Final = {"bash": ".bashrc", "zsh": ".zshrc", "fish": ".config/fish/config.fish"}


def _command_paths(group: click.Group, context: click.Context) -> Iterator[str]:
    """Yield all commands of a group in the form `mailbox create`."""
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        if isinstance(command, click.Group):
            for path in _command_paths(command, context):
                yield f"{name} {path}"
        else:
            yield name


def _load_noun(name: str) -> click.Command:
    """Import the module of a noun, and return its command.

    If the group of the module has no command with this name, the group itself is the noun, and its
    commands are the verbs, as in `mailbox create`.
    """
    app: click.Group = import_module(MODULES[name]).app
    return app.commands.get(name, app)


class NounGroup(click.Group):
    """A group that knows the names of its commands before it imports their modules."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return list(MODULES)

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        return _load_noun(cmd_name) if cmd_name in MODULES else None

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the nouns by section, and then the options."""
        width = max(map(len, MODULES))
        limit = formatter.width - width - 4  # without the indentation and the gap
        for title, nouns in SECTIONS.items():
            rows = [
                (noun.ljust(width), _load_noun(noun).get_short_help_str(limit)) for noun in nouns
            ]
            with formatter.section(title):
                formatter.write_dl(rows)
        click.Command.format_options(self, ctx, formatter)

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        word = args[0]
        if word in MODULES or word.startswith("-") or ctx.resilient_parsing:
            return super().resolve_command(ctx, args)
        # People also forget the noun: `mq9 create` means `mq9 mailbox create`.
        with_noun = [path for path in _command_paths(self, ctx) if path.rpartition(" ")[2] == word]
        suggestions = with_noun or get_close_matches(word, MODULES)
        text = f"No such command {word!r}."
        if suggestions:
            commands = " or ".join(f"`mq9 {path}`" for path in suggestions)
            text += f" Did you mean {commands}?"
        raise click.UsageError(text, ctx)


def _on_completion_option(context: click.Context, option: click.Parameter, value: bool) -> None:
    """Print or install the completion script of the user's shell, and exit."""
    if not value:
        return
    shell = Path(os.environ.get("SHELL", "")).name
    if shell not in STARTUP_FILES:
        raise click.UsageError(f"$SHELL is not one of {', '.join(STARTUP_FILES)}")
    if option.name == "show_completion":
        completion = get_completion_class(shell)
        assert completion is not None
        click.echo(completion(context.command, {}, "mq9", "_MQ9_COMPLETE").source())
    else:
        _install_completion(shell)
    context.exit()


def _install_completion(shell: str) -> None:
    """Let the start-up file of the shell load the completion script."""
    path = Path.home() / STARTUP_FILES[shell]
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        if shell == "fish":
            file.write("mq9 --show-completion | source\n")
        else:
            file.write('eval "$(mq9 --show-completion)"\n')
    click.echo(f"{path} now loads the completion; start a new shell")


def _completion_option(name: str, help_: str) -> click.Option:
    return click.Option(
        [name],
        is_flag=True,
        expose_value=False,
        is_eager=True,
        callback=_on_completion_option,
        help=help_,
    )


app = NounGroup(
    help="""A message broker for AI agents: registry, durable mailboxes and durable execution.

    The connection options can come before or after the command. `mq9 context` saves them under a name.
    Exit codes: 0 ok, 1 failed, 2 usage, 3 not reachable, 4 not allowed, 5 not found, 6 timeout.
    """,
    context_settings={"help_option_names": ["-h", "--help"], "show_default": True},
    params=[
        _completion_option(
            "--install-completion", "Install command completion for the current shell."
        ),
        _completion_option(
            "--show-completion", "Print the completion script of the current shell."
        ),
        *connection_options(Session),
        context_option(),
    ],
)
click.version_option(__version__, message="mq9 %(version)s")(app)
