"""The state for readers: revisions, deltas, and when watchers wake up."""

import anyio
import pytest

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.state import StateUpdate
from meta_service.watch_cache import WatchCache

CONFIG = meta.ClusterConfig(cluster_id=b"c", mod_rev=3)


def cache_with(change: StateUpdate) -> WatchCache:
    cache = WatchCache()
    cache.apply(change)
    return cache


def test_the_whole_state_has_the_revision_of_its_last_change() -> None:
    """Not the last revision of the journal: leases would be valid only for views with barriers, which change
    nothing."""
    slot, broker = meta.Slot(slot=1, mod_rev=40), meta.Broker(id="b", mod_rev=12)
    cache = cache_with(StateUpdate(100, CONFIG, [broker], [slot], full=True))
    assert (cache.rev, cache.changed_rev) == (100, 40)
    removed = meta.ClusterConfig(cluster_id=b"c", mod_rev=3, removed_rev=77)
    assert cache_with(StateUpdate(100, removed, [broker], [slot], full=True)).changed_rev == 77
    assert cache_with(StateUpdate(0, full=True)).changed_rev == 0


@pytest.mark.anyio
async def test_only_changes_wake_the_watchers() -> None:
    cache = cache_with(StateUpdate(10, CONFIG, full=True))
    woken = anyio.Event()

    async def watch() -> None:
        await cache.wait_for_change(10, timeout_s=60)
        woken.set()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(watch)
        await anyio.wait_all_tasks_blocked()
        cache.apply(StateUpdate(25))
        await anyio.wait_all_tasks_blocked()
        assert not woken.is_set()
        assert (cache.rev, cache.changed_rev, cache.delta_since(10, b"c").rev) == (25, 3, 25)
        cache.apply(StateUpdate(26, slots=[meta.Slot(slot=2, mod_rev=26)]))
        await woken.wait()
    assert (cache.rev, cache.changed_rev) == (26, 26)
    assert [slot.slot for slot in cache.delta_since(25, b"c").slots] == [2]


@pytest.mark.anyio
async def test_a_watcher_does_not_miss_an_earlier_change() -> None:
    """The change came while the watcher sent the previous one."""
    cache = cache_with(StateUpdate(10, CONFIG, full=True))
    cache.apply(StateUpdate(11, slots=[meta.Slot(slot=2, mod_rev=11)]))
    with anyio.fail_after(10):
        await cache.wait_for_change(10, timeout_s=60)
