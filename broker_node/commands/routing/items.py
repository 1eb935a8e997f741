"""Chooses the addresses for those items of `sends` that name a capability.

This runs on the leader of the request's mailbox, after the gate. The gate could not check such an
item without an address, so `addressed` checks it.
"""

from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from broker_node.base.coroutines import spawn
from broker_node.base.loop_hooks import Cancellable
from broker_node.commands.request import Request
from broker_node.commands.routing.chooser import AgentChooser
from broker_node.commands.routing.need import (
    NOT_STORED,
    TENANT,
    AgentNeed,
    is_for_capability,
    parse_need,
)
from broker_node.commands.send_items import headers_block, payload_bytes
from broker_node.mailbox.model import RoutingChoice
from broker_node.mailbox.writing.admission import check_item
from mq9.errors import Mq9Error, error
from mq9.protocol.headers import value
from mq9.protocol.requests import SendItem

# Many later steps can reject the request without calling `close`. So its messages stop counting
# after this time at the latest.
_IN_FLIGHT_S: Final = 2.0


class RoutedItem(SendItem):
    """An item whose address the broker has chosen.

    Its file is an upload in the mailbox of the request, because the client knew no other address.
    """

    choice: RoutingChoice | None = None  # It is None if an earlier request has made the choice.


def need_of(request: Request, item: SendItem) -> AgentNeed:
    """Return what an item says about the agent that it needs. Raises an Mq9Error."""
    header = headers_block(item.headers)
    names = request.broker.access.names_of(value(header, TENANT).decode())
    return parse_need(header, names, payload_bytes(item))


def addressed(
    request: Request, item: SendItem, address: str, choice: RoutingChoice | None = None
) -> RoutedItem:
    """Return the item with this address. Raises FORBIDDEN as the gate does for other items."""
    headers = {
        name: text for name, text in (item.headers or {}).items() if name.lower() not in NOT_STORED
    }
    if (access := request.access) is not None:
        check_item(access, address.encode(), headers_block(headers), payload_bytes(item))
    return RoutedItem(address, item.payload, item.encoding, headers=headers, choice=choice)


class ItemRouter:
    """Routes the items of one request. They count for the backlogs of agents until `close`."""

    def __init__(self, request: Request) -> None:
        self._request = request
        self._choosers: list[AgentChooser] = []
        self._timer: Cancellable | None = None

    def route(self, items: Sequence[SendItem], then: Callable[[list[SendItem]], None]) -> None:
        """Give every item an address, and call `then` with them; or reject the request."""
        audit = self._request.partition.audit
        spawn(self._route(items, then if audit is None else audit.bind(then)), self._on_routed)

    def close(self) -> None:
        """Stop counting the messages. Further calls do nothing."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._choosers:
            self._choosers.pop().close()

    async def _route(
        self, items: Sequence[SendItem], then: Callable[[list[SendItem]], None]
    ) -> None:
        request = self._request
        mailbox = request.mailbox()
        routed = [
            await self._with_address(item) if is_for_capability(item) else item for item in items
        ]
        request.partition.check_open()
        if request.mailbox() is not mailbox:
            raise error(
                "UNAVAILABLE", reason="the mailbox has changed while the request waited; retry"
            )
        self._timer = request.broker.hooks.call_later(_IN_FLIGHT_S, self.close)
        then(routed)

    async def _with_address(self, item: SendItem) -> SendItem:
        need = need_of(self._request, item)
        chooser = AgentChooser(self._request, need)
        self._choosers.append(chooser)
        choice = await chooser.choose()
        choice = replace(choice, request=need.route_request(may_move_early=False))
        return addressed(self._request, item, choice.routing.mail_address, choice)

    def _on_routed(self, failure: Mq9Error | None) -> None:
        if failure is not None:
            self.close()
            self._request.fail(failure)
