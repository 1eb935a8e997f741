"""An approval: a question whose result is True only after a clear yes."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from mq9.client.data.times import Duration
from mq9.client.durable import asking
from mq9.client.durable.forms.timeout import Timeout, TimeoutExpired
from mq9.client.durable.questions import AskOptions
from mq9.client.runs.run import Run
from mq9.client.runs.snapshots import Snapshot
from mq9.client.tasks.task_records import Answered


async def approve(
    run: Run,
    snapshot: Snapshot,
    question: object,
    name: str | None,
    *,
    timeout_s: Duration | None,
    approvers: Iterable[str] | None,
) -> bool:
    """See `RunningTask.approve`."""
    # A yes to "Pay 5?" must not approve "Pay 5000?", whatever has changed the words.
    ask = partial(asking.ask, run, snapshot, question, name, is_exact=True)
    options: AskOptions = {"type": bool, "approvers": approvers}
    if timeout_s is None:
        return await ask(options) is True
    if not run.link.is_sealed:
        return await ask({**options, "timeout_s": timeout_s, "default": False}) is True

    # A broker cannot sign the default answer of a sealed task, so the worker keeps the deadline.
    with suppress(TimeoutExpired):
        async with Timeout(run, "mq9:approval", timeout_s, None).block():
            return await ask(options) is True
    run.on_answered(name, Answered(is_default=True))
    return False
