"""A check that lacks the result of a search is never taken for a clean one."""

from collections.abc import Callable
from typing import Final

import pytest

from broker_node.access.searches import WORK_ON_LOOP, Lane, Searches, SearchTicket
from mq9.errors import Mq9Error, NotLoaded
from mq9.policy.readers import Reader
from mq9.testing.clock import ManualClock, ManualLoop

LANE: Final = Lane("eve", b"box")
LONG: Final = b" " * WORK_ON_LOOP + b"secret"


def secrets_in(content: bytes) -> list[bytes]:
    return [word for word in content.split() if word == b"secret"]


class Site:
    def __init__(self) -> None:
        self.clock = ManualClock()
        self.loop = ManualLoop(self.clock)
        self.searches = Searches(self.clock, self.loop)
        self.resumed: list[Mq9Error | None] = []

    def find(self, ticket: SearchTicket | None, *contents: bytes) -> list[bytes]:
        def check(read: Reader) -> list[bytes]:
            return [word for each in contents for word in read(secrets_in, each)]

        return self.searches.run_check(ticket, LANE, check)

    def must_wait(self, ticket: SearchTicket, *contents: bytes) -> None:
        with pytest.raises(NotLoaded) as raised:
            self.find(ticket, *contents)
        raised.value.load(self.resumed.append, "")


def wait_in_the_lane(site: Site) -> None:
    site.must_wait(SearchTicket(), LONG)


def use_up_the_slice(site: Site) -> None:
    def slow_search(_: bytes) -> None:
        site.clock.advance(1)

    site.searches.run_check(SearchTicket(), LANE, lambda read: read(slow_search, b" " * 10_000))


@pytest.mark.parametrize(
    ("before", "contents"),
    [
        pytest.param(None, [LONG], id="long"),
        pytest.param(None, [LONG, b"short"], id="long, then short"),
        pytest.param(wait_in_the_lane, [b"secret"], id="behind another request"),
        pytest.param(use_up_the_slice, [b"secret"], id="no time left"),
    ],
)
def test_incomplete_check_returns_nothing(
    before: Callable[[Site], None] | None, contents: list[bytes]
) -> None:
    site, ticket = Site(), SearchTicket()
    if before is not None:
        before(site)
    site.must_wait(ticket, *contents)
    site.loop.run()
    assert set(site.resumed) == {None}
    assert site.find(ticket, *contents) == [b"secret"]


def test_one_wait_serves_all_long_searches() -> None:
    site, ticket = Site(), SearchTicket()
    contents = [b"%d%b" % (number, LONG) for number in range(3)]
    site.must_wait(ticket, *contents)
    site.loop.run()
    assert site.find(ticket, *contents) == [b"secret"] * 3


def test_result_does_not_count_for_other_content() -> None:
    site, ticket = Site(), SearchTicket()
    site.must_wait(ticket, LONG.replace(b"secret", b"public"))
    site.loop.run()
    site.must_wait(ticket, LONG)


def test_caller_that_cannot_wait_gets_the_findings() -> None:
    assert Site().find(None, LONG) == [b"secret"]


def test_lazy_check_cannot_search_later() -> None:
    findings = Site().searches.run_check(
        SearchTicket(), LANE, lambda read: (read(secrets_in, each) for each in [LONG])
    )
    with pytest.raises(RuntimeError, match="must not search after"):
        list(findings)
