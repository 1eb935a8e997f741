"""Tells whether one state of the meta service contains another one.

Revisions cannot tell that: a service that was restored from a backup counts the same revisions
again, for other changes. But a restored meta node is a new process. So each process has a random
id, and the changes that it proposes in a row are a *run*. The configuration lists the runs, each
with its last change.

    the backup has       run 1 (id A) up to revision 100
    a broker has seen    run 1 (id A) up to revision 5000
    the restored node    run 1 (id A) up to revision 100, run 2 (id B) up to revision 6000

The restored node has the highest revision, but its runs show that it lacks what the broker has
seen. See docs/design/meta-service.md#restores.
"""

from collections.abc import Iterable, Sequence

from meta_service.api.shards import shards_in
from meta_service.api.v1 import meta_pb2 as meta


def runs_of(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> list[meta.ViewVersion]:
    """Return the last change of each run in this view, oldest first; none below STORED_VIEWS."""
    if not config.runs:
        return []
    # The configuration has the ends of earlier runs. The last run reaches the newest record.
    *ended, last = config.runs
    rev = max(
        config.mod_rev, *(each.mod_rev for each in brokers), *(each.mod_rev for each in slots), 0
    )
    return [*ended, meta.ViewVersion(number=last.number, run=last.run, rev=rev)]


def contains(runs: Sequence[meta.ViewVersion], change: meta.ViewVersion) -> bool:
    """Whether a view with these runs contains a change."""
    if not change.number:
        return True  # The change is from before the cluster had versions.
    if runs and change.number < runs[0].number:
        return True  # The list has a limited length, and has dropped that run.
    return any(
        (each.number, each.run) == (change.number, change.run) and each.rev >= change.rev
        for each in runs
    )


def known_view(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Iterable[meta.Slot]
) -> meta.KnownView | None:
    """Return what a broker must remember of a view; None below the feature level STORED_VIEWS."""
    brokers, slots = list(brokers), list(slots)
    runs = runs_of(config, brokers, slots)
    if not runs:
        return None
    storing = [broker for broker in brokers if not broker.without_storage]
    shards = sorted(shards_in(slots), key=lambda slot: slot.slot)
    return meta.KnownView(version=runs[-1], config=config, brokers=storing, shards=shards)


def is_behind(view: meta.Delta, known: meta.KnownView | None) -> bool:
    """Whether a full view lacks a change that a broker knows."""
    if known is None:
        return False
    return not contains(runs_of(view.config, view.brokers, view.slots), known.version)
