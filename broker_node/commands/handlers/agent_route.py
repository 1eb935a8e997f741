"""AGENT.ROUTE: say which agent AGENT.SEND would choose, and why, without sending a message.

With mq9-route-id, the choice is stored, and later requests with this id get the same agent.
"""

from contextlib import closing
from functools import partial

import msgspec

from broker_node.base.coroutines import spawn
from broker_node.commands.request import Request
from broker_node.commands.routing.chooser import AgentChooser, Purpose
from broker_node.commands.routing.need import parse_need
from broker_node.commands.visibility import visible_routing
from mq9.errors import Mq9Error
from mq9.protocol.replies import success


def handle(request: Request) -> None:
    """Reply: `{error, agent, mail_address, confidence, reason, candidates, ...}`.

    The headers are those of AGENT.SEND.
    """
    need = parse_need(request.header, request.names, 0)
    chooser = AgentChooser(request, need, Purpose.RESERVATION if need.route_id else Purpose.DRY_RUN)
    spawn(_route(chooser), partial(_reply, request))


async def _route(chooser: AgentChooser) -> bytes:
    with closing(chooser):
        choice = await chooser.choose()
    return success(**msgspec.to_builtins(visible_routing(chooser.access, choice.routing)))


def _reply(request: Request, result: bytes | Mq9Error) -> None:
    if isinstance(result, Mq9Error):
        request.fail(result)
    else:
        request.respond(result)
