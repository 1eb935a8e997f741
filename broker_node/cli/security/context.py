"""`mq9 context`: saves connection options under a name. `connection.py` applies them."""

from typing import Annotated, Any

import click
from click.core import ParameterSource

from broker_node.cli.clusters.cluster_session import ClusterSession
from broker_node.cli.diagnosis.top import MonitorSession
from mq9.cli.common import nats_contexts, output
from mq9.cli.common.command import Json, Session, command, exit_on_error
from mq9.cli.common.connection import read_contexts
from mq9.cli.common.parameters import Argument, Command, Verbs, argument, connection_options
from mq9.client.transport.servers import redacted, server_list
from mq9.errors import Mq9Error, error

app = Verbs(
    help="Save connection options under a name, for `mq9 --context NAME` or for all commands."
)

Name = Annotated[str, argument("Context name.")]


def _save(name: str, **values: Any) -> None:
    """Save the given connection options as a context. The first context is selected at once.

    The values come from options and from environment variables. Only you can read the file.
    """
    source_of = click.get_current_context().get_parameter_source
    with exit_on_error(as_json=False):
        contexts = read_contexts()
        contexts.saved[name] = {
            each: value
            for each, value in values.items()
            if source_of(each) != ParameterSource.DEFAULT
        }
        contexts.current = contexts.current or name
        contexts.write()


# `@command` would apply the selected context, and knows the options of only one kind of session.
app.add_command(
    Command(
        "save",
        callback=_save,
        help=_save.__doc__,
        params=[
            Argument(["name"], description="Context name."),
            *connection_options(Session, ClusterSession, MonitorSession),
        ],
    )
)


def _without_secrets(urls: str) -> str:
    """Return these URLs without the users, passwords and tokens that they may contain."""
    if "@" in urls:
        try:
            server_list(urls)
        except Mq9Error:  # A comma may have cut a password, whose start then looks like a port.
            return "(invalid)"
    return ",".join(map(redacted, urls.split(",")))


@command(app, "ls")
def ls(json: Json = False) -> None:
    """List the saved contexts, including those of the NATS CLI. Secrets are not shown."""
    contexts = read_contexts()
    from_nats = {name: nats_contexts.read_usable(name) for name in nats_contexts.names()}
    rows = [
        {
            "name": name,
            "current": name == contexts.current,
            "server": _without_secrets(saved.get("server", "")),
            "meta": saved.get("meta", ""),
        }
        for name, saved in {**from_nats, **contexts.saved}.items()
    ]
    if json:
        output.json_line({"contexts": rows})
        return
    cells = [
        ("*" if row["current"] else "", row["name"], row["server"] or "-", row["meta"] or "-")
        for row in rows
    ]
    output.table(("", "CONTEXT", "SERVER", "META"), cells)


@command(app, "use")
def use(name: Annotated[str | None, argument("Context name; default: none.")] = None) -> None:
    """Select the default context."""
    contexts = read_contexts()
    if name is not None:
        contexts.named(name)  # This raises an error for an unknown name.
    contexts.current = name or ""
    contexts.write()


@command(app, "rm")
def rm(name: Name) -> None:
    """Remove a context."""
    contexts = read_contexts()
    contexts.named(name)  # This raises an error for an unknown name.
    if name not in contexts.saved:
        raise error(
            "INVALID_REQUEST",
            reason=f"this context belongs to the NATS command line: nats context rm {name}",
        )
    del contexts.saved[name]
    if contexts.current == name:
        contexts.current = ""
    contexts.write()
