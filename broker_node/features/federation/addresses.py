"""Addresses with the name of a cluster, and the headers of messages that cross a link.

Such an address can be in a subject, in a header, or in `sends`.

The broker removes its own name before the gate, so `orders.in@us` is `orders.in` for all grants and
`check` lines of `us`. A place that forgets this finds no mailbox, because no mailbox can have such
a name.
"""

import re
from typing import Final

import msgspec

from broker_node.core import FROM_PEER, Request, foreign_header, headers_block
from broker_node.features.federation.origins import SENDS_TO_PEER, SUBTASK_TO_PEER, TO_PEER
from broker_node.features.federation.task_wire import lane_of
from mq9.common.config.limits import HEADERS_BYTES_MAX
from mq9.common.config.peers import ClusterNames
from mq9.errors import error
from mq9.protocol.address import check_public_address
from mq9.protocol.broker_headers import TASK_LINES
from mq9.protocol.headers import (
    header_dict,
    lines,
    parse_send_headers,
    values,
    with_lines,
    with_values,
    without_lines,
)
from mq9.protocol.options import SendOptions, Trait, headers_with
from mq9.protocol.requests import SendItem, decode, sends_decoder

# NAME@CLUSTER, with an optional owner token (~TOKEN) before or after the cluster.
_WITH_CLUSTER: Final = re.compile(rb"([^~]*)(~[^~@]*)?@([a-z0-9-]+)(~[^~@]*)?").fullmatch
_RECIPIENTS: Final = headers_with(Trait.RECIPIENTS)
_COPY_LINES: Final = lines("mq9-to", "mq9-original-id")
_is_public: Final = re.compile(rb"[!-}]+").fullmatch  # one word without an owner token
_BROKER_LINES_BYTES: Final = 2048  # what brokers can add to the headers of a client
_objects: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])


def normalized(names: ClusterNames, address: bytes) -> bytes:
    """The address without the name of this cluster.

    Raises INVALID_ADDRESS, which never contains the address.
    """
    found = _WITH_CLUSTER(address) if b"@" in address else None
    if found is None:
        return address
    name, token_before, cluster, token_after = found.groups(b"")
    if cluster != names.own and cluster not in names.peers:
        return address  # A public v1 mailbox can have an '@' in its name.
    token = token_before or token_after
    check_name(name)
    if cluster == names.own:
        return name + token
    if token:
        raise error(
            "INVALID_ADDRESS",
            reason="an owner token must not leave its cluster: use the part before '~'",
        )
    return address


def check_name(name: bytes) -> None:
    """Raise INVALID_ADDRESS unless this can be the address of a mailbox within its cluster."""
    if lane_of(name) is not None:
        raise error("INVALID_ADDRESS", reason="this name is reserved for the queues of subtasks")
    if b"@" in check_public_address(name):
        raise error(
            "INVALID_ADDRESS",
            reason="more than one '@': a message never passes through a third cluster",
        )


def normalize_request(names: ClusterNames, request: Request) -> None:
    """Remove the name of this cluster from the headers and from `sends`.

    Raises an error for what cannot cross a link.
    """
    # visitor.py has prepared the headers of a peer.
    if request.header and b"@" in request.header and not request.subject.startswith(FROM_PEER):
        request.header = _normalized_header(names, request.header, names.peer_of(request.argument))
    # JSON can contain any character as an escape.
    may_name_cluster = request.command.has_sends and (
        b"@" in request.payload or b"\\" in request.payload
    )
    if not may_name_cluster:
        return
    items = decode(sends_decoder, request.payload).sends or []
    is_subtask = request.command.name == "TASK.SUBMIT"
    new_items = [_normalized_item(names, item, is_subtask=is_subtask) for item in items]
    if new_items != list(items):
        fields = _objects.decode(request.payload)
        request.payload = msgspec.json.encode({**fields, "sends": new_items})


def _normalized_item(names: ClusterNames, item: SendItem, *, is_subtask: bool) -> SendItem:
    """Return an item of `sends` without this cluster's name. Raises if it cannot reach its peer."""
    to = normalized(names, item.to.encode())
    header = headers_block(item.headers)
    peer = names.peer_of(to)
    new_header = _normalized_header(names, header, peer) if b"@" in header else header
    if peer and new_header:
        if is_subtask:
            check_task(names, SUBTASK_TO_PEER.parse(new_header), peer)
        else:
            SENDS_TO_PEER.parse(new_header)  # It raises for an option that cannot cross a link.
    headers = item.headers if new_header == header else header_dict(new_header)
    return msgspec.structs.replace(item, to=to.decode(), headers=headers)


def _normalized_header(names: ClusterNames, header: bytes, peer: bytes) -> bytes:
    """Return the header block without this cluster's name in the addresses of recipients.

    `peer` is the cluster that gets the message, and is empty for this one.
    """

    def normalize(_name: bytes, addresses: bytes) -> bytes:
        return b",".join([normalized(names, each.strip()) for each in addresses.split(b",")])

    header = with_values(header, _RECIPIENTS, normalize)
    options = parse_send_headers(header)
    check_alternatives(names, options, peer)
    has_only_session_in_peer = names.peer_of(options.session) and not peer
    if has_only_session_in_peer:
        TO_PEER.check(options)
    return header


def check_alternatives(names: ClusterNames, options: SendOptions, peer: bytes) -> None:
    """Raise INVALID_HEADER if a task would have to move between clusters."""
    if any(names.peer_of(address) != peer for address in options.alternatives):
        raise error(
            "INVALID_HEADER",
            name="mq9-alternatives",
            reason="all must be in the same cluster as the first agent",
        )


def check_task(names: ClusterNames, options: SendOptions, peer: bytes) -> None:
    """Raise INVALID_HEADER unless the peer can reach the session and the files of a task."""
    if names.peer_of(options.session) not in (b"", peer):
        reason = "must be in the cluster of the caller, or of the agent"
        raise error("INVALID_HEADER", name="mq9-session", reason=reason)
    files = options.files.split(b",") if options.files else ()
    if any(names.peer_of(each.strip()) != peer for each in files):
        reason = "the files must be in the cluster of the task; a newer client copies them"
        raise error("INVALID_HEADER", name="mq9-files", reason=reason)


def copied_lines(header: bytes, *names: str) -> bytes:
    """Return the first line of each of these headers, for another block."""
    return b"".join(b"%b: %b\r\n" % line for line in values(header, *names).items())


def leaving_header(names: ClusterNames, header: bytes) -> bytes:
    """A `cleaned` block whose addresses have the same meaning in another cluster."""

    def qualify(name: bytes, address: bytes) -> bytes:
        is_local = address and name != b"mq9-alternatives" and not names.peer_of(address)
        return b"%b@%b" % (address, names.own) if is_local else address

    return with_values(header, (*_RECIPIENTS, "mq9-to"), qualify)


def arriving_header(
    names: ClusterNames, header: bytes, sender: str, peer: str
) -> tuple[bytes, bool]:
    """Return the headers to store for a peer's message, and whether it is a copy for a session.

    The peer is not trusted. Raises INVALID_REQUEST or INVALID_HEADER.
    """
    if not sender or not sender.isprintable() or " " in sender:
        raise error("INVALID_REQUEST", reason="the name of the sender is not valid")
    copy_lines = b""
    if header:
        is_block = header.startswith(b"NATS/1.0") and header.endswith(b"\r\n\r\n")
        if not is_block or len(header) > HEADERS_BYTES_MAX + _BROKER_LINES_BYTES:
            raise error("INVALID_REQUEST", reason="the header block is not valid, or too large")
        copy_lines = b"".join(
            [
                b"%b: %b\r\n" % (name.lower(), text)
                for name, text in _COPY_LINES.findall(header)
                if _is_public(text)
            ]
        )
        header = without_lines(foreign_header(header), TASK_LINES)
        if b"@" in header:
            header = _normalized_header(names, header, b"")
    from_line = f"mq9-from: {sender}@{peer}\r\n".encode()
    is_copy = bool(copy_lines)
    return with_lines(header, copy_lines + from_line), is_copy
