"""`mq9 work`: runs a Python function as an agent.

To load changed code, the command finishes its tasks, and replaces its process, because Python
cannot reload modules reliably.
"""

import inspect
import os
import sys
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import click
from click.core import ParameterSource

from mq9.cli.agents.agent import Replaces, Temporary
from mq9.cli.common import output
from mq9.cli.common.command import Session, command
from mq9.cli.common.parameters import argument, option
from mq9.cli.mailboxes.mailbox import (
    AttemptTimeout,
    HoldKey,
    KeyLimit,
    RateLimit,
    Retention,
    RetryDelay,
    TaskKeep,
)

if TYPE_CHECKING:
    from mq9.cli.tasks.function_source import FunctionSource
    from mq9.client.consumers.consumer import Consumer

app = click.Group()

Function = Annotated[
    str,
    argument(
        "MODULE:FUNCTION or FILE.py:FUNCTION. It gets the input of a task, and returns the result."
    ),
]
Description = Annotated[
    str | None, option("--description", "-d", help="For discovery; default: the docstring.")
]
MailboxOption = Annotated[
    str | None, option(metavar="ADDRESS", help="Default: derived from its name.")
]
Concurrency = Annotated[
    int, option("--concurrency", "-c", type=click.IntRange(1), help="Number of concurrent tasks.")
]
Reload = Annotated[
    bool, option(help="When its files change, finish the running tasks and reload the code.")
]
MaxDeliver = Annotated[
    int | None, option(type=click.IntRange(1), help="Maximum attempts per task.")
]
WorkerVersion = Annotated[
    str | None, option(help="The version of this code; default: $MQ9_WORKER_VERSION.")
]
Strict = Annotated[
    bool, option(help="Pause a task at any difference between its replay and its journal.")
]
UnbatchedOutput = Annotated[
    bool, option(help="Send each part of live output at once, which costs the broker more.")
]


@command(app, "work")
def work(
    session: Session,
    function: Function,
    name: Annotated[str | None, option(help="Agent name; default: the function's name.")] = None,
    description: Description = None,
    mailbox: MailboxOption = None,
    replaces: Replaces = None,
    temporary: Temporary = False,
    concurrency: Concurrency = 1,
    reload: Reload = False,
    until_empty: Annotated[bool, option(help="Exit when the mailbox is empty.")] = False,
    max_deliver: MaxDeliver = None,
    retry_delay: RetryDelay = (),
    attempt_timeout: AttemptTimeout = None,
    key_limit: KeyLimit = None,
    hold_key: HoldKey = None,
    rate_limit: RateLimit = None,
    retention: Retention = None,
    task_keep: TaskKeep = None,
    worker_version: WorkerVersion = None,
    strict: Strict = False,
    unbatched_output: UnbatchedOutput = False,
) -> None:
    """Run a Python function as an agent.
    After Ctrl-C or SIGTERM, running tasks have 20 seconds to finish.
    """
    from mq9.client.agents.functions import ONE_AT_A_TIME  # noqa: PLC0415  # not for --help

    if click.get_current_context().get_parameter_source("concurrency") == ParameterSource.DEFAULT:
        concurrency = ONE_AT_A_TIME

    async def run(source: FunctionSource, loaded: Callable[..., Any]) -> bool:
        text = (inspect.getdoc(loaded) or "") if description is None else description
        async with (
            session.client() as client,
            client.agent(
                name or source.short_name,
                text,
                mailbox=mailbox,
                replaces=replaces,
                temporary=temporary,
                max_deliver=max_deliver,
                retry_delay_s=list(retry_delay) or None,
                attempt_timeout_s=attempt_timeout,
                key_limit=key_limit,
                rate_limit=rate_limit,
                retention=retention,
                task_keep_s=task_keep,
                hold_key=hold_key,
            ) as me,
        ):
            worker = me.work(
                loaded,
                concurrency=concurrency,
                until_empty=until_empty,
                version=worker_version,
                strict=strict,
                batch_output=not unbatched_output,
            )
            ready = f"agent {me.name} ready at {me.address}"
            output.result(
                {"agent": me.name, "mail_address": me.address}, ready, as_json=session.json
            )
            sys.stdout.flush()
            return await _work_until_change(worker, source if reload else None)

    _load_and_run(function, run, reload=reload)


def _load_and_run(
    function: str,
    run: Callable[[FunctionSource, Callable[..., Any]], Coroutine[Any, Any, bool]],
    *,
    reload: bool,
) -> None:
    """Import the function and pass it to `run`. Replace the process if its source has changed.

    `run` returns whether such a change has ended it. With `reload`, a failed import waits for one.
    """
    import asyncio  # noqa: PLC0415  # --help needs none of these

    from mq9.cli.tasks.function_source import FunctionSource  # noqa: PLC0415
    from mq9.cli.tasks.restart import restart  # noqa: PLC0415

    source = FunctionSource(function)
    # The code of the user can change these, and the next process must start like this one.
    folder = Path.cwd()
    environment = dict(os.environ)
    if reload:
        sys.dont_write_bytecode = True  # A .pyc file would hide a second change in the same second.
    try:
        loaded = source.load()
    except click.ClickException as failure:
        if not (reload and source.files()):
            raise
        output.note(f"error: {failure.message}; waiting for a change")
        asyncio.run(source.wait_for_change())
    else:
        has_changed = asyncio.run(run(source, loaded))
        if not has_changed:
            return
    sys.stdout.flush()
    os.chdir(folder)
    restart(environment)


async def _work_until_change(worker: Consumer, source: FunctionSource | None) -> bool:
    """Wait until the worker ends, and return whether a changed source file has ended it."""
    import asyncio  # noqa: PLC0415  # --help does not need it

    if source is None:
        await worker
        return False

    async def stop_at_change() -> None:
        file = await source.wait_for_change()
        output.note(f"{file} has changed; it is loaded when the running tasks have finished")
        worker.stop_fetching()

    watching = asyncio.create_task(stop_at_change())  # `asyncio.run` cancels it at the end.
    await worker
    return watching.done()
