"""Receives what a peer reports about the subtasks of this cluster, and gives it to their proxies.

The peer needs no grant, because it reaches only the proxies of subtasks that were sent to it.
"""

import logging
from functools import partial

from msgspec.structs import replace

from broker_node.core import ANONYMOUS, Done, Lost, Report, Request, gather, spawn, wait
from broker_node.features.federation.remote_tasks import RemoteTasks
from broker_node.features.federation.replies import address_here, ask, text_in, translate
from broker_node.features.federation.task_wire import PeerNote, checked_node, peer_notes
from broker_node.features.federation.wire import NO_ID, Call, read, without_cluster
from mq9.errors import Mq9Error, RequestError, error
from mq9.protocol.options import is_task_id
from mq9.protocol.replies import success
from mq9.protocol.task_states import ENDED

log = logging.getLogger("mq9.peers")


def on_reports(request: Request) -> None:
    """Reply when the proxies at the address of the request have stored the notes."""
    if not request.partition.transfers.is_remote(request.argument):
        raise error("UNAVAILABLE", reason="the brokers of the peer differ in --peers")
    notes = [each for each in read(peer_notes, request.payload) if is_task_id(each.note.task)]
    spawn(_receive(request, notes), request.finish)


async def _receive(request: Request, notes: list[PeerNote]) -> None:
    """Fetch the results of the ended subtasks, and then apply all notes in one commit."""
    outcomes = await gather([partial(spawn, _outcome(request, each)) for each in notes])
    for each in outcomes:
        if isinstance(each, Mq9Error):
            raise each
    request.partition.check_open()
    commit = request.partition.durable.commit

    def stage(done: Done) -> None:
        with commit.atomic():
            for note, outcome in zip(notes, outcomes, strict=True):
                _apply(request, note, outcome)
            commit.then(done)

    await wait(stage)


async def _outcome(request: Request, sent: PeerNote) -> bytes:
    """Fetch the result of a subtask before its parent wakes, which then needs no link."""
    remote = request.partition.parts[RemoteTasks]
    address = request.argument
    report = sent.note
    if not (isinstance(report, Report) and report.is_child and report.node.state in ENDED):
        return b""
    proxy = remote.proxies.store.latest(address, report.task)
    if proxy is None or not request.partition.durable.is_writable:
        return b""
    known = proxy.node
    node = report.node
    if proxy.outcome and (known.state, known.generation) == (node.state, node.generation):
        return proxy.outcome
    peer = remote.outbox.peer_of(address)
    argument = b"%b.%b" % (without_cluster(address), report.task)
    call = Call(NO_ID, "TASK.GET", argument, b'{"limit":0}', sender=ANONYMOUS.principal.name)
    try:
        fields = await ask(peer, "", call)
        if text_in(fields, "state") != node.state:
            return b""  # The subtask runs again.
        return success(**translate(remote.names, peer.name, fields))
    except RequestError:  # The parent gets the same error when it reads the result.
        return b""


def _apply(request: Request, sent: PeerNote, outcome: bytes) -> None:
    """Give one note to its proxy. A report that is not valid is ignored."""
    remote = request.partition.parts[RemoteTasks]
    address = request.argument
    note = sent.note
    peer = remote.outbox.peer_of(address).name
    if isinstance(note, Lost):
        remote.proxies.on_lost(address, sent.round, note.task)
    elif isinstance(note, Report):
        try:
            node = checked_node(note.node)
        except RequestError as failure:
            log.warning("ignoring a report of the peer %s: %s", peer, failure.text)
            return
        node.address = address_here(remote.names, peer, node.address.decode()).encode()
        remote.proxies.on_report(address, sent.round, replace(note, node=node), outcome)
