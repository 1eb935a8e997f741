"""Tracks the slots that accept no changes because too few brokers run.

The requests for these slots get this cause, instead of a timeout.
"""

from broker_node.cluster.membership.readiness import SessionView
from meta_service.api.summary import shortage
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.base.clock import Clock
from mq9.common.config.limits import SHORTAGE_WAIT_S


class Shortages:
    """The slots that have a shortage of brokers, in the view of one broker."""

    def __init__(self, view: SessionView, clock: Clock) -> None:
        self._view = view
        self._now_s = clock.monotonic_s
        # By slot: the present cause, and since when the slot has had any cause.
        self._slots: dict[int, tuple[str, float]] = {}

    def on_view_changed(self, delta: meta.Delta) -> None:
        """Update the slots that a change can affect. The view has the new state already."""
        config = self._view.config
        assert config is not None, "the first view has the configuration"
        storing = [broker for broker in self._view.brokers.values() if not broker.without_storage]
        concerns_all = delta.full or delta.HasField("config") or bool(delta.brokers)
        affected = self._view.slots.values() if concerns_all else delta.slots
        for slot in affected:
            _, since_s = self._slots.pop(slot.slot, ("", self._now_s()))
            if cause := shortage(config, storing, (slot,)):
                self._slots[slot.slot] = cause, since_s

    def cause(self, slot: int | None = None) -> str:
        """Return cause and remedy for a slot, or with None for any slot.

        The text is empty without a shortage, and during its first SHORTAGE_WAIT_S, because the
        brokers may still be starting.
        """
        if not self._slots:
            return ""
        if slot is None:
            cause, since_s = next(iter(self._slots.values()))
        else:
            cause, since_s = self._slots.get(slot, ("", 0.0))
        return cause if self._now_s() >= since_s + SHORTAGE_WAIT_S else ""
