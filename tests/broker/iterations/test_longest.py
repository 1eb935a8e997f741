"""The longest iteration of each command, monitoring page and background job stays below the bound.

A new one needs a situation in situations.py. The unit of work is a call, so the test sees no work
inside C functions.
"""

import re
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from broker_node.installed import COMMANDS, EXTENSIONS
from broker_node.monitor.http import PAGES
from broker_node.storage.layout import ExpiryKind
from mq9.testing.work import ITERATION_CALLS_MAX
from tests.broker.iterations.scene import Scene, Sizes
from tests.broker.iterations.situations import SITUATIONS
from tests.support.extensions import needs

BROKER: Final = Path(__file__).parents[3] / "broker_node"
_STARTS_JOB: Final = re.compile(r"\.call_later\(|timers\.at\(|scans\.run\(|create_task\(")
_COUNTS_ITERATIONS: Final = re.compile(r"with (WorkCounter|[\w.]*short_iterations)\(")

# The files that set a timer or start a scan, and the name under which a situation counts that.
JOBS: Final = {
    "commands/handlers/audit_read.py": "AUDIT.READ",
    "commands/handlers/task_get.py": "TASK.GET",
    "commands/handlers/task_signals.py": "TASK.SIGNALS",
    "commands/handlers/task_stream.py": "TASK.STREAM",
    "commands/handlers/taskgroup_get.py": "TASKGROUP.GET",
    "commands/handlers/tenant_state.py": "TENANT.STATE",
    "commands/watches.py": "MAILBOX.WATCH",
    "dispatch/broker.py": "backlog report",
    "dispatch/standalone.py": "MAILBOX.LS",
    "features/schedules/": "schedules",
    "mailbox/archive/archiver.py": "archive",
    "mailbox/context/": "context",
    "mailbox/shared/histories.py": "context",
    "mailbox/reading/ack_processor.py": "ACKs without a reply",
    "mailbox/reading/delivery_pause.py": "end of a pause",
    "mailbox/reading/fair_taker.py": "rate limit",
    "mailbox/reading/fetcher.py": "ended long polls",
    "mailbox/reading/fixed_tags.py": "fixed tags",
    "mailbox/reading/group_store.py": "unused groups",
    "mailbox/reading/leases.py": "expired leases",
    "mailbox/tasks/subtasks.py": "canceled subtasks",
    "mailbox/tasks/task_watches.py": "waiting callers",
    "mailbox/operations/dead_letters.py": "dead letters",
    "mailbox/writing/delay_queue.py": "delayed messages",
    "mailbox/operations/reclaimer.py": "rows of a removed mailbox",
    "monitor/cluster_pages.py": "history sample",
    "partitions/partition.py": "MSG.QUERY",
    "partitions/partition_timer.py": "time limits",
    "registry/": "silent agents",
    "v1/push_dispatcher.py": "pushed messages",
}
# Those whose iterations other tests count, because they need clients of their own.
JOBS_OF_OTHER_TESTS: Final = {
    "access/stops.py": "tests/access/test_stops.py",
    "features/federation/": "tests/features/federation/test_access.py",
    "features/webhooks/": "tests/features/webhooks/test_iterations.py",
    "mailbox/tasks/pressure.py": "tests/mailbox/tasks/test_eviction.py",
    "protocols/jetstream/": "tests/protocols/jetstream/test_stream_iterations.py",
    "protocols/mqtt/": "tests/protocols/mqtt/test_iterations.py",
}
# Those that no test counts, and what limits their iterations.
UNCOUNTED_JOBS: Final = {
    "access/": "each timer concerns one key server, or one question to a model",
    "base/": "the schedulers themselves",
    "cli/": "commands of operators, in processes of their own",
    "clients/": "each timer and task concerns one connection",
    "cluster/": "link_backlog.py has a budget, and copies are made in steps of COPY_ROWS",
    "commands/handlers/msg_send.py": "it flushes one connection",
    "commands/request_ids.py": "it repeats one request",
    "commands/routing/": "it ends the reservation of one request",
    "dispatch/port.py": "it repeats the release of the messages of one client",
    "features/agent_protocols/": "each task serves one agent or one call",
    "mailbox/reading/postponed_windows.py": "POSTPONED_WINDOWS_PER_ROUND",
    "mailbox/tasks/backfill.py": "_STEP_TASKS",
    "mailbox/shared/live_outputs.py": "it drops one output",
    "mailbox/tasks/rerouting.py": "_TASKS_PER_QUESTION",
    "mailbox/writing/id_mover.py": "_STEP",
    "mailbox/writing/restored_transfers.py": "it runs only after a restore",
    "mailbox/writing/transfers.py": "TRANSFER_MESSAGES_MAX",
    "monitor/peers.py": "it builds the same pages for another broker",
    "partitions/history/": "they are scans, which need a full disk",
    "process/": "each task concerns one connection",
    "protocols/amqp/": "the budgets of input and timers",
    "protocols/http/": "each task serves one request, with the commands of the table",
    "protocols/kafka/": "KAFKA_STEP_RECORDS",
    "storage/pause.py": "it polls one flag",
}
# What the reclaimer does for each kind of row. None: it changes a fixed number of rows for each.
EXPIRY_JOBS: Final = {
    ExpiryKind.MESSAGE: "expired messages",
    ExpiryKind.MAILBOX: "expired mailboxes",
    ExpiryKind.DEDUP: "expired idempotency keys",
    ExpiryKind.TASK: "expired tasks",
    ExpiryKind.IDS: "expired idempotency keys",
    ExpiryKind.TASK_GROUP: "canceled task group",
    ExpiryKind.DELAYED: "expired messages",
    ExpiryKind.UPLOAD: "unused files",
    ExpiryKind.PARTS: "unused files",
    ExpiryKind.ALARM: "schedules",
    ExpiryKind.STEPS: "rows of a deleted task",
    ExpiryKind.TOMBSTONE: None,
    ExpiryKind.OPENED: None,
    ExpiryKind.KEEP_CHANGE: "expired tasks",
    ExpiryKind.PIN: None,
    ExpiryKind.IDENTITY: None,
    ExpiryKind.SWEEP: "rows of a deleted task",
    ExpiryKind.FORMER_SETTINGS: None,
    ExpiryKind.REPLY: None,
}


def test_each_background_job_has_a_decision() -> None:
    listed = (*JOBS, *JOBS_OF_OTHER_TESTS, *UNCOUNTED_JOBS)
    with_jobs = [
        path.relative_to(BROKER).as_posix()
        for path in BROKER.rglob("*.py")
        if _STARTS_JOB.search(path.read_text())
    ]
    assert [path for path in with_jobs if not path.startswith(listed)] == []
    assert EXPIRY_JOBS.keys() == set(ExpiryKind)
    for test in JOBS_OF_OTHER_TESTS.values():
        assert _COUNTS_ITERATIONS.search((BROKER.parent / test).read_text()), test


@pytest.mark.slow
@pytest.mark.timeout(600)
@needs("protocols.jetstream")
@needs("features.webhooks")
def test_no_command_page_or_job_has_a_long_iteration(tmp_path: Path) -> None:
    longest: dict[str, float] = {}
    for situation, settings in SITUATIONS.items():
        directory = tmp_path / situation.__name__
        directory.mkdir()
        with closing(Scene(directory, Sizes(), **settings)) as scene:
            situation(scene)
        for name, calls in scene.longest.items():
            longest[name] = max(longest.get(name, 0), calls)

    commands = {row.name for row in COMMANDS.values()}
    added_pages = {path for each in EXTENSIONS for path in getattr(each, "pages", ())}
    jobs = {*JOBS.values(), *filter(None, EXPIRY_JOBS.values())}
    pages = {*PAGES, *added_pages, *scene.handlers, "/metrics"}
    assert {*commands, *pages, *jobs} - longest.keys() == set()
    assert {name: calls for name, calls in longest.items() if calls > ITERATION_CALLS_MAX} == {}
