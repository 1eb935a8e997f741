"""A `Capability` in requests, and in the history of a task.

docs/design/routing.md#clients has the contract.
"""

import hashlib
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from mq9.client.data.message import Capability
from mq9.errors import Mq9Error, error
from mq9.protocol.address import public_address
from mq9.protocol.routing import CAPABILITY, FILTER, RoutingCandidate

NO_AGENT: Final = "NO_AGENT"
_NAME_BYTES_MAX: Final = 128  # of a description in the name of a row


def capability_headers(capability: Capability, options: Mapping[str, Any]) -> dict[str, str]:
    """Return the headers that replace the address.

    Raises INVALID_REQUEST if the `options` of the message exclude them.
    """
    if options.get("seal_for") is not None:
        raise error("INVALID_REQUEST", reason="`seal_for` and `Capability` exclude each other")
    headers = {CAPABILITY: " ".join(capability.split())}
    if capability.filters:
        headers[FILTER] = msgspec.json.encode(capability.filters).decode()
    return headers


def recipient_name(mail_address: str) -> str:
    """Return an address or a capability as rows and keys name it: short, and without a secret."""
    if not isinstance(mail_address, Capability):
        return public_address(mail_address)
    text = " ".join(mail_address.split())
    return (
        text
        if len(text.encode()) <= _NAME_BYTES_MAX
        else hashlib.sha256(text.encode()).hexdigest()[:32]
    )


def selection_of(mail_address: str) -> str:
    """Return what distinguishes capabilities with the same description, because it selects other
    agents.

    Usually empty.
    """
    filters = mail_address.filters if isinstance(mail_address, Capability) else {}
    selection = (sorted(filters.get("tags", ())), filters.get("owner"), filters.get("verified"))
    return msgspec.json.encode(selection).decode() if any(selection) else ""


def with_candidates(failure: Mq9Error, fields: Mapping[str, Any]) -> Mq9Error:
    """Give NO_AGENT the candidates of its reply."""
    if failure.code == NO_AGENT:
        failure.candidates = msgspec.convert(
            fields.get("candidates") or (), tuple[RoutingCandidate, ...]
        )
    return failure
