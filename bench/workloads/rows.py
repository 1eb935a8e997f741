"""The rows of the table: what each one measures, and with what it is compared."""

import statistics
import sys
from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple

from bench.workloads import messages, tasks
from bench.workloads.clusters import cluster_sends
from bench.workloads.servers import Workload, run_on_server
from mq9.common.config.limits import ACCOUNT_SHARE, WAITERS_PER_MAILBOX_MAX

_WAITERS_MAX: Final = int(ACCOUNT_SHARE * WAITERS_PER_MAILBOX_MAX)  # of one user

Measure = Callable[[int], float]  # It gets a size, and returns the CPU seconds for one operation.


class Row(NamedTuple):
    title: str  # With a place for the size.
    usual_size: int
    mq9: Measure
    jetstream: Measure | None = None
    baseline_title: str = ""
    baseline: Measure | None = None  # The simple case on mq9, which the row should stay close to.
    size_max: int = sys.maxsize


def on_mq9(workload: Workload, fixed_size: int | None = None) -> Measure:
    return lambda size: run_on_server(
        workload, size if fixed_size is None else fixed_size, is_mq9=True
    )


def on_jetstream(workload: Workload) -> Measure:
    return partial(run_on_server, workload, is_mq9=False)


ROWS: Final = {
    "tag": Row(
        "a message fetched by tag, behind {} others",
        20_000,
        on_mq9(messages.fetch_by_tag),
        on_jetstream(messages.fetch_by_tag),
        "no others",
        on_mq9(messages.fetch_by_tag, 0),
    ),
    "readers": Row(
        "a message for one of {} readers with a tag each",
        300,
        on_mq9(messages.tagged_readers),
        on_jetstream(messages.tagged_readers),
        "5 readers",
        on_mq9(messages.tagged_readers, 5),
        size_max=_WAITERS_MAX,
    ),
    "workers": Row(
        "a message with {} busy workers",
        500,
        on_mq9(messages.busy_workers),
        on_jetstream(messages.busy_workers),
        "20 workers",
        on_mq9(messages.busy_workers, 20),
        size_max=_WAITERS_MAX,
    ),
    "tokens": Row(
        "a token of {} live answers",
        10,
        on_mq9(tasks.live_tokens),
        on_jetstream(tasks.published_tokens),
        "a plain publish",
        on_mq9(tasks.published_tokens),
    ),
    "typed": Row(
        "a step that returns {} pydantic records, in the worker",
        500,
        on_mq9(tasks.typed_result),
        baseline_title="the program converts them",
        baseline=on_mq9(tasks.converted_result),
    ),
    "replay": Row(
        "a replay of {} turns that pass the history, in the worker", 30, on_mq9(tasks.replay)
    ),
    "options": Row(
        "a message of {} bytes with priority, key, tags and TTL",
        256,
        on_mq9(messages.messages_with_options),
        on_jetstream(messages.messages_with_options),
        "no options",
        on_mq9(messages.plain_messages),
    ),
    "brokers": Row(
        "a SEND on six brokers, with {} open at each",
        64,
        partial(cluster_sends, nodes=6, is_mq9=True),
        partial(cluster_sends, nodes=6, is_mq9=False),
        "three brokers",
        partial(cluster_sends, nodes=3, is_mq9=True),
    ),
}


def measure_row(row: Row, size: int, rounds: int) -> str:
    """Return a line of the table. The systems alternate, so that other load affects all."""
    measures = row.mq9, row.jetstream, row.baseline
    results = [[1e6 * each(size) if each else 0.0 for each in measures] for _ in range(rounds)]
    own_us, jetstream_us, baseline_us = map(statistics.median, zip(*results, strict=True))
    cells = (
        row.title.format(f"{size:,}"),
        f"{own_us:,.0f}",
        f"{jetstream_us:,.0f}" if row.jetstream else "",
        f"{row.baseline_title}: {baseline_us:,.0f}" if row.baseline else "",
        f"{own_us / baseline_us:.1f}" if row.baseline else "",
    )
    return f"| {' | '.join(cells)} |"
