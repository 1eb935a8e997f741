"""Gives a subtask the priority of its parent, if one of them has `mq9-inherit-priority`.

The broker does this, so that the option passes through workers of any language and release.
"""

from typing import Final

from msgspec.structs import replace

from broker_node.commands.request import Request
from broker_node.commands.send_items import payload_bytes
from broker_node.mailbox.state.task_options import TaskOptions
from mq9.protocol.address import public_address
from mq9.protocol.priority import NAMES, tier_of
from mq9.protocol.requests import SendItem

_INHERIT: Final = "mq9-inherit-priority"
_PRIORITY: Final = "mq9-priority"


def with_inherited_priority(request: Request, child: SendItem, parent: TaskOptions) -> SendItem:
    """Return the message of a child, which has an address, with the priority that it inherits."""
    headers = child.headers or {}
    own = {name.lower(): text.strip() for name, text in reversed(headers.items())}
    if (own.get(_INHERIT, "").encode() or parent.get(b"inherit-priority")) != b"1":
        return child

    address = public_address(child.to)
    tier = tier_of(own.get(_PRIORITY, "").encode())
    wanted = tier_of(parent.get(b"priority", b""))
    if _PRIORITY in own:
        # In its parent's mailbox, a less urgent child would wait until all such parents had begun.
        is_beside_parent = address.encode() == request.mailbox().address
        wanted = min(tier, wanted) if is_beside_parent else tier
    recipients = filter(None, (address, public_address(own.get("mq9-session", ""))))
    if all(_may_change(request, child, each, NAMES[tier], NAMES[wanted]) for each in recipients):
        tier = wanted
    others = {
        name: text for name, text in headers.items() if name.lower() not in (_INHERIT, _PRIORITY)
    }
    return replace(child, headers=others | {_INHERIT: "1", _PRIORITY: NAMES[tier]})


def _may_change(request: Request, child: SendItem, address: str, checked: str, wanted: str) -> bool:
    """Return whether the worker's grants permit another priority than the one already checked."""
    if (access := request.access) is None:
        return True
    decision = access.decide("send", address.encode())
    # A second check by the same lines would count the message twice for their rate limits.
    return decision.treats_alike(checked, wanted) or access.is_message_permitted(
        decision, payload_bytes(child), wanted
    )
