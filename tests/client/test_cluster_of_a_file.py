"""The client reads the cluster in an address, to decide whether a file needs a copy."""

import pytest

from mq9.client.data.files import cluster_of


@pytest.mark.parametrize("cluster", ["", "@eu"])
@pytest.mark.parametrize("address", ["box{}", "box~token{}", "box{}~token"])
def test_owner_token_does_not_hide_the_cluster(address: str, cluster: str) -> None:
    assert cluster_of(address.format(cluster)) == cluster
