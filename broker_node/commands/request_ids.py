"""Runs a change with `Effect.RECORDED` once, however often a client or a broker repeats it.

The handler passes its reply to `Request.record`, which stores it in the commit of the change. A
repetition gets this reply, and does not reach the handler. See docs/design/replies.md.
"""

from functools import partial

from broker_node.commands.request import Request, id_owner
from broker_node.commands.request_slots import slot_hash_for
from broker_node.mailbox.recorded_replies import new_execution
from mq9.common.config.limits import FORWARD_RETRY_S, FORWARD_WAIT_S
from mq9.errors import error
from mq9.protocol.headers import with_lines, without
from mq9.protocol.request_ids import REQUEST_ID, new_request_id


def identify(request: Request) -> None:
    """Make a change safe for the brokers to repeat: give it an id if its client has not."""
    if not request.given_id():
        line = f"{REQUEST_ID}: {new_request_id()}\r\n".encode()
        request.header = with_lines(without(request.header, REQUEST_ID), line)
    request.is_identified = True


def run_once(request: Request) -> None:
    """Run the handler of a change, or reply as its earlier run has."""
    partition, command, given_id = request.partition, request.command, request.given_id()
    if not given_id:
        command.handler(request)
        return

    # A single server uses the slots too, so that its rows stay valid when it becomes a cluster.
    identity = id_owner(request.author), given_id, request.subject, request.payload
    execution = new_execution(slot_hash_for(request), partition.mailboxes.slots, *identity)
    if execution.key in partition.replies.running:
        _try_later(request)
    elif (reply := partition.replies.find(execution)) is not None:
        _reply_again(request, reply)
    else:
        request.execution = partition.replies.running[execution.key] = execution
        with partition.durable.commit.atomic():
            command.handler(request)


def _reply_again(request: Request, reply: bytes) -> None:
    request.event = None  # The audit log has the event of the change.
    if request.command.reply_again is None:
        request.respond(reply)
    else:
        request.command.reply_again(request, reply)


def _try_later(request: Request) -> None:
    """Let a repetition wait for the earlier run. It polls, as that run can end without a reply."""
    broker = request.broker
    now_s = broker.clock.monotonic_s()
    request.deadline_s = request.deadline_s or now_s + FORWARD_WAIT_S
    if now_s >= request.deadline_s:
        reason = "an earlier attempt is still running; it is not known whether it succeeds, retry"
        raise error("UNAVAILABLE", reason=reason)
    broker.held_bytes += request.size
    broker.hooks.call_later(FORWARD_RETRY_S, partial(_try_again, request))


def _try_again(request: Request) -> None:
    request.broker.held_bytes -= request.size
    if not request.broker.is_closed:
        request.broker.process(request)
