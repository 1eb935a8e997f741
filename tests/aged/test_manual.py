"""The operator's manual works on a cluster that has run for a long time, and loses nothing.

MQ9_TEST_AGED names a folder that keeps the aged data between runs. MQ9_TEST_SECTIONS is a regular
expression for the sections that follow the upgrade. With `-s`, the test prints its progress.
"""

import os
import re
import time
from collections import Counter
from contextlib import ExitStack
from itertools import chain
from pathlib import Path

import pytest

from tests.aged.ageing import prepare
from tests.aged.cluster import AgedCluster
from tests.aged.load import check_ledger
from tests.aged.manual import sections
from tests.aged.plan import NOT_RUN, PROCEDURES, UPGRADE

KEPT = os.environ.get("MQ9_TEST_AGED")
SELECTED = os.environ.get("MQ9_TEST_SECTIONS", "")


def test_each_section_is_run_or_has_a_reason():
    assert Counter(chain(PROCEDURES, *NOT_RUN.values())) == Counter(list(sections()))


@pytest.fixture
def cluster(tmp_path):
    with ExitStack() as stack:
        cluster = AgedCluster(tmp_path, stack)
        prepare(cluster, Path(KEPT) if KEPT else None)
        cluster.load.start(cluster.urls, cluster.token)
        stack.callback(cluster.load.stop)
        yield cluster


def follow(cluster, name, subtests):
    """Run one section, and check that the cluster serves and has all confirmed messages."""
    section, load, began_s = sections()[name], cluster.load, time.monotonic()
    load.errors.clear()
    with subtests.test(name):  # After a failure, the run continues if the cluster still serves.
        section.run_examples(cluster)
        PROCEDURES[name](cluster, section)
        assert not section.omitted_commands()
    cluster.settle()
    load.wait_for_progress()
    check_ledger(cluster.urls, cluster.token, load.snapshot())
    cluster.s3.check_sockets()
    print(  # noqa: T201  # for `pytest -s`
        f"{name}: {time.monotonic() - began_s:.0f} s, {load.confirmed} messages so far, "
        f"retried: {dict(Counter(load.errors))}",
        flush=True,
    )
    assert "STORAGE_FULL" not in load.errors


@pytest.mark.long
@pytest.mark.real_cluster
def test_procedures_work_on_an_aged_cluster(cluster, subtests):
    for name in PROCEDURES:
        if name == UPGRADE or re.search(SELECTED, name):
            follow(cluster, name, subtests)
    cluster.run_orders("finish")
    assert not [log for log in cluster.root.rglob("*.log") if b"Traceback" in log.read_bytes()]
