"""`mq9 webhook`: sets, shows and removes the URL that a mailbox calls for work or for questions."""

from typing import Annotated, Any, Final

import click

from mq9.cli.common import output
from mq9.cli.common.command import MailboxSession, Session, command
from mq9.cli.common.mailbox_search import mailboxes_having
from mq9.cli.common.parameters import Verbs, argument, option
from mq9.common.config.limits import SECRET_FILE_BYTES_MAX

app = Verbs(help="Call a URL when a mailbox has work and no waiting worker, or a task asks.")

_WORK_WAITING: Final = "mailbox.work_waiting"
Address = Annotated[str, argument("Mailbox address.")]


@command(app, "set")
async def set_(
    session: MailboxSession,
    address: Address,
    url: Annotated[str, argument("URL that gets a POST request.")],
    secret_file: Annotated[
        str | None,
        option(
            metavar="FILE",
            help="File with the secret (whsec_...); -: standard input. Default: keep or generate it.",
        ),
    ] = None,
    event: Annotated[
        tuple[str, ...],
        option(
            metavar="TYPE",
            help="mailbox.work_waiting (the default) or task.question_asked. Repeat it for both.",
        ),
    ] = (),
    console_url: Annotated[
        str | None,
        option(metavar="URL", help="Where people reach the console, for the links to questions."),
    ] = None,
) -> None:
    """Set a mailbox's webhook, and print its signing secret."""
    fields: dict[str, object] = {"url": url}
    if event:
        fields["events"] = event
    if console_url is not None:
        fields["console_url"] = console_url
    if secret_file is not None:
        fields["secret"] = _read_secret(secret_file)
    async with session.open(address) as client:
        reply = await client.command("WEBHOOK.SET", address, fields=fields)
    webhook = reply["webhook"]
    output.result(webhook, webhook["secret"], as_json=session.json)


def _read_secret(path: str) -> str:
    """Read the signing secret from a file, or from standard input for `-`.

    The secret itself is refused as an argument, because the process list shows arguments.
    """
    from mq9.common.files.text_files import read_stdin, read_text, utf8  # noqa: PLC0415  # not for --help

    if path.startswith("whsec_"):
        raise click.UsageError(
            "--secret-file needs the name of a file, or - for standard input, and not the secret"
        )
    if path == "-":
        text = utf8(read_stdin(SECRET_FILE_BYTES_MAX)).decode(errors="replace")
    else:
        text = read_text(path, SECRET_FILE_BYTES_MAX)
    secret = text.strip()
    if not secret:
        raise click.UsageError("--secret-file is empty")
    return secret


@command(app, "ls")
async def ls(session: Session) -> None:
    """List the webhooks of all mailboxes. For operators and tenants."""
    async with session.client() as client:
        webhooks = await mailboxes_having(client, "webhook")
    if session.json:
        output.json_line(
            {"webhooks": [{"mail_address": address, **each} for address, each in webhooks.items()]}
        )
        return
    rows = [
        (address, each["url"], each["calls"], each["failures"], output.Problem(each["problem"]))
        for address, each in webhooks.items()
    ]
    output.table(("MAILBOX", "URL", "CALLS", "FAILURES", "PROBLEM"), rows)


@command(app, "show")
async def show(
    session: MailboxSession,
    address: Address,
    show_secret: Annotated[bool, option(help="Also print the secret.")] = False,
) -> None:
    """Print a mailbox's webhook and the outcome of its last call."""
    async with session.open(address) as client:
        reply = await client.command("WEBHOOK.GET", address, fields={})
    webhook: dict[str, Any] = reply["webhook"]
    if not show_secret:
        del webhook["secret"]
    if session.json:
        output.json_line(webhook)
        return
    output.fields(
        {
            "url": webhook["url"],
            "secret": webhook.get("secret", "(--show-secret prints it)"),
            "events": ", ".join(webhook.get("events", [_WORK_WAITING])),
            **({"console": webhook["console_url"]} if "console_url" in webhook else {}),
            "calls": webhook["calls"],
            "failures": webhook["failures"],
            "last call": output.time_text(webhook["last_ms"] / 1000),
            "problem": webhook["problem"] or "-",
        }
    )


@command(app, "rm")
async def rm(session: MailboxSession, address: Address) -> None:
    """Remove a mailbox's webhook and its secret."""
    async with session.open(address) as client:
        await client.command("WEBHOOK.REMOVE", address, fields={})
    output.result({"removed": address.partition("~")[0]}, None, as_json=session.json)
