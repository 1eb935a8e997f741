"""`mq9 errors`: explains the error codes."""

import sys
from typing import Annotated

from mq9.cli.common import exits, output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import Verbs, argument
from mq9.errors import CODES

app = Verbs(help="Explain the error codes.")


@command(app, "lookup")
def lookup(
    code: Annotated[str, argument("For example MAILBOX_NOT_FOUND.")], json: Json = False
) -> None:
    """Explain one error code."""
    row = CODES.get(code.upper())
    if row is None:
        output.note(f"error: unknown error code {code}; `mq9 errors ls` lists all codes")
        sys.exit(exits.NOT_FOUND)
    if json:
        output.json_line(row.as_dict())
        return
    retryable = "yes" if row.retryable else "no"
    output.fields(
        {"code": row.code, "text": row.template, "retryable": retryable, "number in v1": row.status}
    )
    output.line(f"\n{row.doc}")


@command(app, "ls")
def ls(json: Json = False) -> None:
    """List all error codes."""
    if json:
        output.json_line({"errors": [row.as_dict() for row in CODES.values()]})
        return
    rows = [(row.code, "yes" if row.retryable else "no", row.doc) for row in CODES.values()]
    output.table(("CODE", "RETRYABLE", "MEANING"), rows)
