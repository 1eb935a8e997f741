"""Tells a client in advance that it may not answer a question, so that it offers no form."""

from broker_node.access.control import Need
from broker_node.commands.request import Request
from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reports.answerable import admits
from broker_node.mailbox.tasks.tree import Node


def right_to_answer(request: Request, mailbox: Mailbox, node: Node) -> dict[str, bool]:
    """Return `may_answer` for the open question of a node; nothing if the client may answer."""
    may_send = request.refusal([Need("send", mailbox.address, bool(request.owner_hash))]) is None
    return {} if may_send and admits(node, request.author) else {"may_answer": False}
