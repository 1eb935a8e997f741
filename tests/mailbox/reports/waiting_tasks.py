"""Makes tasks wait or fail, and reads what the broker reports about them."""

from typing import Any

from broker_node.mailbox.reports.lag_reporter import Backlog, LagReporter, total_backlog
from mq9.common.config.limits import SLOTS
from mq9.testing.broker import InProcessClient
from tests.mailbox.tasks.commands import get
from tests.support.later import BrokersWithUsers


def create(client: InProcessClient, name: str = "box", **options: Any) -> InProcessClient:
    assert not client.command("MAILBOX.CREATE", {"name": name, **options})["error"]
    return client


def why(client: InProcessClient, task: str, box: str = "box") -> dict[str, Any]:
    """The reason for which a task waits."""
    return get(client, task, box, why=True, limit=0)["waiting"]


def fail(client: InProcessClient, message: dict[str, Any], **fields: Any) -> None:
    """End an attempt with a failure, so that the task is retried."""
    body = {
        "group_name": "g",
        "msg_id": message["msg_id"],
        "fence": message["fence"],
        "outcome": "retry",
        "reason": "boom",
    }
    assert not client.command("MSG.ACK.box", body | fields)["error"]


def backlog(scene: BrokersWithUsers) -> Backlog:
    """The result of one round on each broker."""
    reports = []
    for broker in (each.broker for each in scene.brokers):
        reporter = LagReporter(broker.store, broker.clock, broker.cluster.partitions)
        reporter.step(
            [slot for each in broker.cluster.partitions() for slot in each.shard or range(SLOTS)]
        )
        reports.append(reporter.report())
    return total_backlog(reports)
