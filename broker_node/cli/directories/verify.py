"""`mq9 verify` checks a data directory for corruption, and `mq9 repair` accepts a loss."""

import sys
from pathlib import Path
from typing import Annotated

import click

from mq9.cli.common import exits, output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import argument, option

app = click.Group()


@command(app, "verify")
def verify(
    directory: Annotated[Path, argument("Data directory of a stopped server, or a backup.")],
    json: Json = False,
) -> None:
    """Check a data directory, and list its corrupt records. Changes nothing.
    Exits with 1 if there is corruption, or if a backup has changed."""
    from broker_node.maintenance.verify import verify_any  # noqa: PLC0415  # not for --help

    report = verify_any(directory)
    if json:
        output.json_line(
            {
                "ok": report.ok,
                "rows": report.rows,
                "mailboxes": report.mailboxes,
                "findings": [str(finding) for finding in report.findings],
                "findings_dropped": report.findings_dropped,
            }
        )
    else:
        for text in report.lines():
            output.line(text)
    sys.exit(exits.OK if report.ok else exits.FAILED)


@command(app, "repair")
def repair(
    directory: Annotated[Path, argument("Data directory of a stopped server.")],
    lose_data: Annotated[
        bool, option(help="Required: confirms that all changes after the corruption are lost.")
    ] = False,
    json: Json = False,
) -> None:
    """Accept the data loss in a corrupt directory, so that the server can start. Keeps the corrupt
    files.
    """
    from broker_node.maintenance.repair import repair_directory  # noqa: PLC0415  # not for --help

    if not lose_data:
        raise click.UsageError(
            f"this loses what `mq9 verify {directory}` lists; if you have no better backup, add --lose-data"
        )
    report, folder = repair_directory(directory)
    findings = [str(finding) for finding in report.findings]
    repaired = f"the server can start again; the damaged files are in {folder}"
    summary = repaired if folder else f"no damage: {report.summary()}"
    if any(finding.is_in_tree for finding in report.findings):
        summary += ". The data file stays damaged: export the mailboxes, and import them into a new directory"
    values = {
        "repaired": folder is not None,
        "findings": findings,
        "damaged_files": str(folder or ""),
    }
    output.result(values, "\n".join([*findings, summary]), as_json=json)
