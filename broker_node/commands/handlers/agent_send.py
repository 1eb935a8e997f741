"""AGENT.SEND: store a message for an agent that fits its description, or for none.

routing/chooser.py chooses the agent, and the message goes there as an ordinary SEND with the rights
of the client. Another agent gets it only if the first one has certainly not stored it, so that the
work never runs twice.
"""

from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from broker_node.base.coroutines import spawn, wait
from broker_node.base.subjects import ROUTED_PREFIX, SEND_PREFIX
from broker_node.commands.gate import authorize
from broker_node.commands.request import Request
from broker_node.commands.routing.chooser import AgentChooser
from broker_node.commands.routing.need import CHOICE, NOT_STORED, AgentNeed, parse_need
from broker_node.mailbox.model import RoutingChoice
from broker_node.mailbox.routing.next_agent import moved
from broker_node.mailbox.writing.admission import TO_AGENT
from mq9.common.config.limits import ROUTED_MOVES_MAX
from mq9.errors import RETRY_AFTER, Mq9Error, RequestError, error, from_reply
from mq9.protocol.headers import with_lines, without
from mq9.protocol.options import NEW_TASK
from mq9.protocol.routing import Reason

# After these errors, the message is certainly not stored. That does not hold for STORAGE_FULL,
# because another replica may have stored it.
_NO_CAPACITY: Final = ("MAILBOX_FULL", "LIMIT_EXCEEDED")
# These errors are about the message, so no other agent is tried.
_FOR_ALL_AGENTS: Final = ("INVALID_HEADER", "POLICY_VIOLATION", "MSG_ID_REUSED")

Fields = dict[str, Any]  # A decoded reply.


def handle(request: Request) -> None:
    """Reply: that of SEND, with `agent` and `mail_address`. mq9-capability describes the agent."""
    need = parse_need(request.header, request.names, len(request.payload))
    if not need.route_id:
        TO_AGENT.check(need.options)
    spawn(_deliver(request, need, AgentChooser(request, need)), partial(_reply, request))


async def _deliver(request: Request, need: AgentNeed, chooser: AgentChooser) -> Fields:
    """Send the message, and return the reply. After a refusal, try an equally fit agent."""
    with closing(chooser):
        while True:
            choice = await chooser.choose()
            send = _RoutedSend(request, *_subject_and_header(request, need, choice))
            reply: Fields = await wait(send.run)
            # A signal follows its task, if that has moved since the first request with its id.
            while "moved_to" in reply and len(choice.left) < ROUTED_MOVES_MAX:
                choice = moved(choice, reply["moved_to"], Reason.GONE)
                send = _RoutedSend(request, *_subject_and_header(request, need, choice))
                reply = await wait(send.run)
            routing = choice.routing
            if not reply["error"]:
                return reply | {"agent": routing.agent, "mail_address": routing.mail_address}
            failure = from_reply(reply.get("code"), reply["error"])
            if RETRY_AFTER in reply:
                failure.fields[RETRY_AFTER] = reply[RETRY_AFTER]
            may_choose_again = send.is_refusal(failure) and await chooser.withdraw(choice, failure)
            if not may_choose_again:
                return reply
            if failure.code in _FOR_ALL_AGENTS or routing.reason == Reason.CONVERSATION:
                return reply


def _subject_and_header(
    request: Request, need: AgentNeed, choice: RoutingChoice
) -> tuple[bytes, bytes]:
    """Return the SEND to the chosen agent. For a new task, its header carries the decision."""
    options, address = need.options, choice.routing.mail_address.encode()
    header = without(request.header, *NOT_STORED)
    if options.task != NEW_TASK:
        return SEND_PREFIX + address, header
    if options.alternatives:  # The client has named its own, in an order.
        choice = replace(choice, is_ordered=True)
    may_move_early = not (options.alternatives or options.task_group or options.signal)
    choice = replace(choice, request=need.route_request(may_move_early=may_move_early))
    choice_line = b"%b: %b\r\n" % (CHOICE.encode(), msgspec.json.encode(choice))
    return ROUTED_PREFIX + address, with_lines(header, choice_line)


def _reply(request: Request, result: Fields | Mq9Error) -> None:
    if isinstance(result, Mq9Error):
        request.fail(result)
    else:
        request.event = None  # The audit log has the event of the SEND.
        request.respond(msgspec.json.encode(result))


class _RoutedSend(Request):
    """A SEND with the rights of the client, whose reply returns to `_deliver`."""

    __slots__ = ("_done",)

    def __init__(self, original: Request, subject: bytes, header: bytes) -> None:
        broker = original.broker
        super().__init__(
            broker,
            original.client,
            broker.route(subject),
            original.reply_to,
            header,
            original.payload,
        )

    def run(self, done: Callable[[Fields], None]) -> None:
        self._done = done
        try:
            authorize(self)
        except Mq9Error as failure:
            self.reply_error(failure)
        else:
            self.broker.process(self)

    def send_reply(self, payload: bytes, header: bytes) -> None:
        self.end()
        reply = payload or self.error_reply(
            error("UNAVAILABLE", reason="it is not known whether the message was stored, retry")
        )
        self._done(msgspec.json.decode(reply))

    def on_ended_elsewhere(self, result: bytes) -> None:
        self.respond(result)

    def is_refusal(self, failure: Mq9Error) -> bool:
        """Return whether the message is certainly not stored."""
        if self.deadline_s:
            # The request has waited for a leader, so an earlier attempt may have reached another.
            return False
        return isinstance(failure, RequestError) or failure.code in _NO_CAPACITY
