"""`mq9 trim` returns the free pages of data files to the disk."""

from pathlib import Path
from typing import Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.command import Json, command
from mq9.cli.common.parameters import argument

app = click.Group()


@command(app, "trim")
def trim(
    directory: Annotated[Path, argument("Data directory of a running or stopped server.")],
    json: Json = False,
) -> None:
    """Return the unused space of a data file to the disk. Deletes nothing, and needs no free space.

    Run it on the server's machine, as the same user.
    """
    from broker_node.maintenance.trim import trim_brokers  # noqa: PLC0415  # not for --help

    for folder, returned_bytes, file_bytes in trim_brokers(directory):
        output.result(
            {"directory": str(folder), "returned_bytes": returned_bytes, "file_bytes": file_bytes},
            f"{folder}: returned {output.size_text(returned_bytes)}; "
            f"the data file takes {output.size_text(file_bytes)}",
            as_json=json,
        )
