"""A flood of forwarded requests must leave the event loop time for pings and leases."""

from broker_node.cluster.routing.link_backlog import ROWS_AT_ONCE, SLICE_S, LinkBacklog
from mq9.testing.clock import ManualClock


class BackloggedLinks:
    """Links with waiting rows, and the event loop that processes them.

    Each part of the rows takes more than half a slice. The links are names.
    """

    def __init__(self):
        self.clock, self.calls, self.seen, self.bugs = ManualClock(), [], [], []
        self.call_soon = self.calls.append
        self.backlog = LinkBacklog(self.clock, self, self.bugs.append)

    def handle(self, link, rows):
        self.clock.advance(0.6 * SLICE_S)
        self.seen += [(link, row) for row in rows]

    def add(self, link, parts):
        self.backlog.add(self.handle, link, range(parts * ROWS_AT_ONCE))

    def iterate(self):
        self.calls.pop()()

    def rows_of(self, link):
        return [row for each, row in self.seen if each == link]


def test_flood_is_processed_in_slices_and_in_order():
    scene = BackloggedLinks()
    scene.add("a", 5)
    scene.backlog.add(scene.handle, "a", ["gone"])
    assert len(scene.seen) == 2 * ROWS_AT_ONCE
    scene.iterate()
    assert len(scene.seen) == 4 * ROWS_AT_ONCE
    scene.iterate()
    assert scene.rows_of("a") == [*range(5 * ROWS_AT_ONCE), "gone"]
    scene.iterate()
    assert not scene.calls
    scene.add("b", 1)
    assert len(scene.rows_of("b")) == ROWS_AT_ONCE


def test_links_alternate():
    scene = BackloggedLinks()
    scene.add("a", 10)
    scene.add("b", 1)
    scene.iterate()
    assert len(scene.rows_of("b")) == ROWS_AT_ONCE


def test_rows_of_a_closed_link_are_dropped():
    scene = BackloggedLinks()
    scene.add("a", 5)
    scene.backlog.drop("a")
    scene.iterate()
    assert len(scene.seen) == 2 * ROWS_AT_ONCE


def test_bug_in_a_handler_ends_only_its_link():
    scene = BackloggedLinks()
    scene.add("a", 2)
    scene.backlog.add(lambda *_: 1 / 0, "a", ["fails"])
    scene.add("a", 1)
    scene.add("b", 2)
    scene.iterate()
    assert scene.bugs == ["a"]
    assert len(scene.rows_of("a")) == len(scene.rows_of("b")) == 2 * ROWS_AT_ONCE
