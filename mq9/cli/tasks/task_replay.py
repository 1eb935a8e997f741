"""`mq9 task replay`: checks new code against the journals of open tasks, before a deployment."""

from typing import TYPE_CHECKING, Annotated

import click

from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import argument, option
from mq9.cli.tasks.task_values import as_builtins, one_line

if TYPE_CHECKING:
    from mq9 import ReplayReport

app = click.Group()


@command(app, "replay")
def replay(
    session: Session,
    address: Annotated[str, argument("The name of the agent, or the address of its mailbox.")],
    function: Annotated[
        str, argument("The new code: MODULE:FUNCTION or FILE.py:FUNCTION, as for `mq9 work`.")
    ],
    strict: Annotated[
        bool, option(help="Fail at any difference, as a strict worker would pause.")
    ] = False,
) -> None:
    """Replay the open tasks against a Python function, and fail if one would pause.
    No step runs, and no task changes.
    """
    import asyncio  # noqa: PLC0415  # --help needs neither

    from mq9.cli.tasks.function_source import FunctionSource  # noqa: PLC0415  # as above

    loaded = FunctionSource(function).load()

    async def check() -> list[ReplayReport]:
        async with session.client() as client:
            return await client.check_replay(address, loaded, strict=strict)

    reports = asyncio.run(check())
    for report in reports:
        if session.json:
            output.json_line(as_builtins(report))
            continue
        for warning in report.warnings:
            output.line(f"{report.task}  warning: {one_line(warning)}")
        if report.problem:
            output.line(f"{report.task}  would pause: {one_line(report.problem)}")
    failed = sum(bool(report.problem) for report in reports)
    if failed:
        raise click.ClickException(f"{failed} of {len(reports)} open tasks would pause")
    output.note(f"open tasks with a journal: {len(reports)}; none would pause")
