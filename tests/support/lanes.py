"""Divides the tests into two lanes, each of which runs one real cluster at a time."""

from typing import Final

import pytest

# All real clusters in a row would take longer than the rest of CI. These folders have no chaos tests.
CLUSTERS_OF_THE_REST: Final = ("tests/cli/", "tests/integrations/", "sdk/")


def lane_of(item: pytest.Item) -> str:
    is_cluster = item.get_closest_marker("real_cluster") is not None
    return "clusters" if is_cluster and not item.nodeid.startswith(CLUSTERS_OF_THE_REST) else "rest"
