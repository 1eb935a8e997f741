"""Two sites with a link, as single brokers and as clusters."""

import logging
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.features.federation.linked_sites import FederatedSite, Wire

MakeSite = Callable[..., FederatedSite]


@pytest.fixture(params=[False, True], ids=["single", "cluster"])
def make_site(
    request: pytest.FixtureRequest, caplog: pytest.LogCaptureFixture
) -> Iterator[MakeSite]:
    sites: list[FederatedSite] = []

    def make(name: str, peers: str, **settings: Any) -> FederatedSite:
        sites.append(FederatedSite(name, peers, is_cluster=request.param, **settings))
        return sites[-1]

    yield make
    for site in sites:
        site.close()
    assert not [
        record.message
        for record in caplog.get_records("call")
        if record.levelno >= logging.ERROR and record.exc_info
    ]


@pytest.fixture
def us(make_site: MakeSite) -> FederatedSite:
    return make_site("us", "eu")


@pytest.fixture
def eu(make_site: MakeSite) -> FederatedSite:
    """With the mailbox `orders.in`, to which `us` may send."""
    site = make_site("eu", "us,asia")
    site.load("us may send orders.>")
    site.create("orders.in")
    return site


@pytest.fixture
def wire(us: FederatedSite, eu: FederatedSite) -> Wire:
    """In a cluster, only the first broker of each side has the link."""
    wire = Wire(us, eu)
    wire.run(2)
    return wire
