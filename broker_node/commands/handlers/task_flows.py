"""TASK.FLOWS: show operators who has given tasks to which mailbox, and how the tasks have ended."""

from functools import partial
from typing import Final

from broker_node.commands.handlers.mailbox_ls import check_operator, may_manage
from broker_node.commands.request import Request
from broker_node.mailbox.shared.flows import Flow, FlowReport
from mq9.common.config.limits import FLOWS_SPAN_S
from mq9.protocol.address import HIDDEN
from mq9.protocol.replies import success

_MINUTE_MS: Final = 60_000


def handle(request: Request) -> None:
    """Reply: `{error, span_s, partial, flows: [{from, to, per_minute, submitted, ...}]}`."""
    check_operator(request)
    request.broker.cluster.read_flows(partial(_reply, request))


def _reply(request: Request, report: FlowReport) -> None:
    flows = [each for each in report.flows if may_manage(request, str(each.mailbox))]
    ends = {
        each.address: {"mail_address": each.address.decode("utf-8", "replace"), "agent": each.agent}
        for each in flows
    }
    now_ms = request.broker.clock.wall_ms()

    def source_of(flow: Flow) -> dict[str, str]:
        if flow.parent:  # These are subtasks. The client may not know their parent's mailbox.
            return ends.get(flow.parent, {"mail_address": HIDDEN})
        return {"user": flow.user} if flow.user else {}

    def row(flow: Flow) -> dict[str, object]:
        rate = flow.counts["submitted"] / max(1, (now_ms - flow.since_ms) / _MINUTE_MS)
        return {
            "from": source_of(flow),
            "to": ends[flow.address],
            **flow.counts,
            "per_minute": round(rate, 3),
        }

    request.respond(
        success(span_s=FLOWS_SPAN_S, partial=report.is_partial, flows=list(map(row, flows)))
    )
