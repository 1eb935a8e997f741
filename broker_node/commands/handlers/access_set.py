"""ACCESS.SET: replace the access document. This command is not in the published protocol."""

import hashlib
from functools import partial

from broker_node.access.rules.policy import Policy
from broker_node.commands.request import Request
from mq9.errors import Mq9Error, error
from mq9.protocol.requests import AccessRequest, access_decoder, decode


def handle(request: Request) -> None:
    """Reply: `{error}`, once the document is stored.

    `previous` in the body is the document that the client has edited.
    """
    if request.broker.access.policy is None and not request.broker.access.can_begin:
        raise error(
            "FORBIDDEN",
            reason="access control is off; docs/run/access.md explains how to turn it on",
        )
    body = decode(access_decoder, request.payload)
    Policy(body.document).check_new_lines(body.previous)  # This raises for an invalid line.
    change = partial(_change, request, body)
    if request.broker.audit is None:
        change(None)
    else:
        request.broker.audit.add_access_request(request.client.actor, body.document, change)


def _change(request: Request, body: AccessRequest, failure: Mq9Error | None) -> None:
    """Change the document, unless the audit log could not record the request."""
    try:
        if failure is not None:
            raise failure
        request.broker.cluster.change_access(
            body.document, hashlib.sha256(body.previous.encode()).digest(), request.finish
        )
    except Mq9Error as raised:
        request.fail(raised)
