"""`mq9 version`: the installed version."""

import platform

import click

from mq9 import __version__
from mq9.cli.common import output
from mq9.cli.common.command import Json, command

app = click.Group()


@command(app, "version")
def version(json: Json = False) -> None:
    """Print the versions of mq9 and Python."""
    python = platform.python_version()
    output.result(
        {"version": __version__, "python": python},
        f"mq9 {__version__} (Python {python})",
        as_json=json,
    )
