"""Calls a command of a peer, and writes the addresses in its reply as this cluster knows them."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from broker_node.core import wait
from broker_node.features.federation.peer import Peer
from broker_node.features.federation.wire import Call, error_of_peer, read
from mq9.common.config.peers import ClusterNames
from mq9.errors import Mq9Error, error

Fields = dict[str, Any]  # A JSON object. The values that nobody has read are `msgspec.Raw`.

_objects: Final = msgspec.json.Decoder(dict[str, msgspec.Raw])
_lists: Final = msgspec.json.Decoder(list[dict[str, msgspec.Raw]])
_texts: Final = msgspec.json.Decoder(str)


def too_old(peer: Peer, what: str) -> Mq9Error:
    """Return the refusal for a call that the peer does not know.

    It is no UNKNOWN_COMMAND, which clients would take for the age of their own broker.
    """
    reason = f"{what} needs a newer release on all brokers of the cluster {peer.name}"
    failure = error("INVALID_ADDRESS", reason=reason)
    failure.fields["older_peer"] = True
    return failure


async def ask(peer: Peer, account: str, call: Call) -> Fields:
    """Return the fields of the peer's reply to a command. Raises the error in it."""

    def send(done: Callable[[Mq9Error | bytes], None]) -> None:
        peer.call_for(account, call, lambda failure, body: done(failure or body))

    try:
        body = await wait(send)
    except Mq9Error as failure:
        if failure.code == "UNKNOWN_COMMAND":
            raise too_old(peer, "this request") from None
        raise
    fields = fields_of(body)
    text = read(_texts, bytes(fields.pop("error", b'""')))
    if not text:
        return fields
    code = read(_texts, bytes(fields.pop("code", b'""')))
    refusal = error_of_peer(code, text)
    refusal.text += f" (in the cluster {peer.name})"
    refusal.fields.update(fields)
    raise refusal


def fields_of(body: bytes) -> Fields:
    """Decode a JSON object of a peer. Raises INVALID_REQUEST."""
    return read(_objects, body)


def text_in(fields: Fields, name: str) -> str:
    """Return a field that is a text, or an empty one. Raises INVALID_REQUEST."""
    return read(_texts, fields.get(name, b'""'))


def address_here(names: ClusterNames, peer: str, address: str) -> str:
    """Return an address that the peer has written, as this cluster writes it."""
    own = f"@{names.own.decode()}"
    return address.removesuffix(own) if address.endswith(own) else f"{address}@{peer}"


def translate(names: ClusterNames, peer: str, reply: Fields) -> Fields:
    """Translate the addresses in a reply about tasks. The values of users stay as they are."""

    def with_addresses(fields: Fields) -> Fields:
        for name in fields.keys() & {"session", "mail_address"}:
            fields[name] = address_here(names, peer, text_in(fields, name))
        if "moved_to" in fields:  # A client follows it, so it never leads into this cluster.
            fields["moved_to"] = f"{text_in(fields, 'moved_to')}@{peer}"
        return fields

    def item_with_addresses(item: Fields) -> Fields:
        # A question has an `id`. A node and a member of a group contain one.
        if "question" in item and "id" not in item:
            item["question"] = with_addresses(fields_of(item["question"]))
        elif "value" in item and text_in(item, "kind") == "question":
            item["value"] = with_addresses(fields_of(item["value"]))
        return with_addresses(item)

    for name in reply.keys() & {"tasks", "questions", "parts"}:
        reply[name] = [item_with_addresses(each) for each in read(_lists, reply[name])]
    for name in reply.keys() & {"parent", "dead_letter"}:
        reply[name] = with_addresses(fields_of(reply[name]))
    return with_addresses(reply)


def hide_from_callers(command: str, reply: Fields) -> None:
    """Remove from a translated reply what only a receiver of the mailbox may read.

    The peer knows only the grants of this whole cluster, which can exceed those of the client.
    """
    if command == "TASK.TREE":
        for node in reply.get("tasks", ()):
            if "parent" in node:
                node.pop("task", None)
    elif command == "TASK.SIGNALS" and "signals" in reply:
        reply["signals"] = read(_lists, reply["signals"])
        for signal in reply["signals"]:
            signal.pop("value", None)
