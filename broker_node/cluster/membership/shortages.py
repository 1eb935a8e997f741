"""The slots that accept no changes because too few brokers run. Their requests get this cause, instead of a timeout."""

from __future__ import annotations

from broker_node.cluster.membership.readiness import View
from mq9.clock import Clock
from mq9.limits import SHORTAGE_WAIT_S
from mq9.meta.summary import shortage
from mq9.v1 import meta_pb2 as meta


class Shortages:
    """Follows the view of one broker."""

    def __init__(self, view: View, clock: Clock) -> None:
        self._view = view
        self._now_s = clock.monotonic_s
        # slot -> the cause, and since when it has one
        self._slots: dict[int, tuple[str, float]] = {}

    def on_view_changed(self, delta: meta.Delta) -> None:
        """The view has the new state."""
        config = self._view.config
        assert config is not None, "the first view has the configuration"
        storing = [broker for broker in self._view.brokers.values() if not broker.without_storage]
        concerns_all = delta.full or delta.HasField("config") or bool(delta.brokers)
        for slot in self._view.slots.values() if concerns_all else delta.slots:
            _, since_s = self._slots.pop(slot.slot, ("", self._now_s()))
            if cause := shortage(config, storing, (slot,)):
                self._slots[slot.slot] = cause, since_s

    def cause(self, slot: int | None = None) -> str:
        """Cause and remedy for this slot, or for any slot. Empty if there is none, or if the brokers may still be starting."""
        if not self._slots:
            return ""
        cause, since_s = (
            self._slots.get(slot, ("", 0.0))
            if slot is not None
            else next(iter(self._slots.values()))
        )
        return cause if self._now_s() >= since_s + SHORTAGE_WAIT_S else ""
