"""A test gets its marks from what it uses, also through fixtures and helpers."""

from pathlib import Path

import pytest

from tests.cluster import processes
from tests.cluster.processes import Cluster
from tests.support.needs import marks_of
from tests.support.s3 import s3_server

CLUSTER = {"real_cluster", "slow"}


class OwnCluster(Cluster):
    pass


def _by_subclass() -> object:
    return OwnCluster(Path())


def _by_helper() -> object:
    return lambda: _by_subclass().names


def _by_module() -> object:
    return processes.Cluster(Path())


def _by_command() -> object:
    return (("server",), ("cluster", "up", "--detach"))


def _with_s3() -> object:
    return s3_server()


def _with_other_command(cluster: Cluster) -> object:
    return ["cluster", "status"]


def test_helpers_pass_their_needs_on() -> None:
    found = {
        name: marks_of(each)
        for name, each in globals().items()
        if name.startswith(("_by_", "_with_"))
    }
    assert found == {
        **dict.fromkeys(("_by_subclass", "_by_helper", "_by_module", "_by_command"), CLUSTER),
        "_with_s3": {"slow"},
        "_with_other_command": set(),
    }


def test_single_broker_needs_no_mark(request: pytest.FixtureRequest, make_server: object) -> None:
    assert not [mark for mark in request.node.iter_markers() if mark.name in CLUSTER]
