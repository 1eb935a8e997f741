"""ACCESS.GET: read the access document. This command is not in the published protocol."""

from typing import Final

import msgspec

from broker_node.access.rules.principal import UNKNOWN_GROUPS
from broker_node.commands.request import Request
from mq9.errors import error
from mq9.protocol.replies import success
from mq9.protocol.requests import decode


class AccessGetRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The body of ACCESS.GET. `token` is an access token that the reply explains."""

    token: str = ""


_decoder: Final = msgspec.json.Decoder(AccessGetRequest)


def handle(request: Request) -> None:
    """Reply: `{error, document}`. The document contains no secrets, only hashes of them."""
    policy = request.broker.access.policy
    if policy is None and not request.broker.access.can_begin:
        raise error(
            "FORBIDDEN",
            reason="access control is off; docs/run/access.md explains how to turn it on",
        )
    fields: dict[str, object] = {"document": policy.text if policy is not None else ""}
    if token := _token_in(request):
        fields["token"] = _explain(request, token)
    request.respond(success(**fields))


def _token_in(request: Request) -> str:
    """Earlier releases ignored the body, so a client may send one that is no object."""
    is_object = request.payload.lstrip().startswith(b"{")
    return decode(_decoder, request.payload).token if is_object else ""


def _explain(request: Request, token: str) -> dict[str, object]:
    """Return `user` and `groups` of a valid token, and the `reason` for a refusal or a note."""
    tokens = request.broker.access.tokens
    if tokens is None:
        return {"reason": "the broker has no --oauth-issuer"}
    identity, reason, *_ = tokens.judge(token)
    if identity is None:
        return {"reason": reason}
    name, groups = identity.principal
    return {"user": name, "groups": sorted(groups - {UNKNOWN_GROUPS}), "reason": reason}
