"""Tells whether one state of the meta service contains another one (docs/design/meta-service.md#restores).

Revisions cannot tell that: a service that was restored from a backup counts the same revisions again, for other changes. But a
restored meta node is a new process. So each process has a random id, and the changes that it proposes in a row are a *run*.
The configuration lists the runs, each with its last change.

    the backup has       run 1 (id A) up to revision 100
    a broker has seen    run 1 (id A) up to revision 5000
    the restored node    run 1 (id A) up to revision 100, run 2 (id B) up to revision 6000: it lacks what the broker has seen
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from mq9.meta.shards import shards_in
from mq9.v1 import meta_pb2 as meta


def runs_of(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> list[meta.ViewVersion]:
    """The last change of each run in this view, oldest first. Empty below the feature level STORED_VIEWS."""
    if not config.runs:
        return []
    *ended, last = config.runs
    rev = max(
        config.mod_rev, *(each.mod_rev for each in brokers), *(each.mod_rev for each in slots), 0
    )
    return [*ended, meta.ViewVersion(number=last.number, run=last.run, rev=rev)]


def contains(runs: Sequence[meta.ViewVersion], change: meta.ViewVersion) -> bool:
    """Whether a view with these runs contains a change. It does for an empty one, and for one from before the listed runs."""
    if not change.number or (runs and change.number < runs[0].number):
        return True
    return any(
        (each.number, each.run) == (change.number, change.run) and each.rev >= change.rev
        for each in runs
    )


def known_view(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> meta.KnownView | None:
    """What a broker must remember of a view. None below the feature level STORED_VIEWS."""
    brokers, slots = list(brokers), list(slots)
    if not (runs := runs_of(config, brokers, slots)):
        return None
    storing = [broker for broker in brokers if not broker.without_storage]
    shards = sorted(shards_in(slots), key=lambda slot: slot.slot)
    return meta.KnownView(version=runs[-1], config=config, brokers=storing, shards=shards)


def is_behind(view: meta.Delta, known: meta.KnownView | None) -> bool:
    """Whether a full view lacks a change that a broker knows."""
    return known is not None and not contains(
        runs_of(view.config, view.brokers, view.slots), known.version
    )
