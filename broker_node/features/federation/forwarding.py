"""Passes the request of a client to a peer, and returns the reply. visitor.py runs it there."""

from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple

from broker_node.core import ANONYMOUS, Need, Request, spawn, wait
from broker_node.features.federation.remote_tasks import RemoteTasks
from broker_node.features.federation.replies import ask, hide_from_callers, translate
from broker_node.features.federation.wire import NO_ID, Call, without_cluster
from mq9.errors import Mq9Error, error
from mq9.protocol.replies import success


class Target(NamedTuple):
    """What the subject of a request names in another cluster."""

    address: bytes  # MAILBOX@PEER
    item_id: bytes  # of a task or a task group; empty if the command has none


def sender_of(request: Request) -> str:
    """Return the user of a request, as the peer learns it."""
    return request.author.name if request.author is not None else ANONYMOUS.principal.name


def target_of(request: Request) -> Target:
    """Split the argument of a request, `MAILBOX@PEER` or `MAILBOX@PEER.ID`."""
    name, _, rest = request.argument.partition(b"@")
    cluster, _, item_id = rest.partition(b".")
    return Target(b"%b@%b" % (name, cluster), item_id)


def is_receiver(request: Request) -> bool:
    """Whether this cluster lets the client receive from the remote mailbox."""
    need = Need("receive", target_of(request).address)
    return request.refusal([need]) is None


async def forward(request: Request, header: bytes, body: bytes, *, kind: str = "") -> bytes:
    """Return the peer's reply to the command of a request, or to `kind`. Raises its error."""
    remote = request.partition.parts[RemoteTasks]
    command = request.command.name
    address, item_id = target_of(request)
    peer = remote.outbox.peer_of(address)
    name = without_cluster(address)
    argument = b"%b.%b" % (name, item_id) if item_id else name
    call = Call(NO_ID, kind or command, argument, body, header, sender_of(request))
    reply = await ask(peer, request.account.name, call)
    fields = translate(remote.names, peer.name, reply)
    if not is_receiver(request):
        hide_from_callers(command, fields)
    return success(**fields)


async def within[T](request: Request, limit_s: float, work: Coroutine[Any, None, T]) -> T:
    """Return the result of `work`, or raise UNAVAILABLE if it is late. The work then continues."""

    def race(done: Callable[[object], None]) -> None:
        late = error("UNAVAILABLE", reason="the other cluster has not answered in time")
        timer = request.broker.hooks.call_later(limit_s, lambda: done(late))

        def on_result(result: object) -> None:
            timer.cancel()
            done(result)

        spawn(work, on_result)

    result: T = await wait(race)
    return result


def finish(request: Request, result: bytes | Mq9Error) -> None:
    """Reply. An error is final here: a mailbox that the peer lacks must not be created."""
    if isinstance(result, Mq9Error):
        request.reply_error(result)
    else:
        request.respond(result)
