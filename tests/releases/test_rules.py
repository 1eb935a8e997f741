"""The table of releases, the rule for internals, and the list of known failures."""

import ast
import re

import pytest

import mq9
from mq9.common.config.features import FEATURE_LEVEL
from tests.releases import known_failures
from tests.releases.internals import users_of_internals
from tests.releases.known_failures import KnownFailure
from tests.releases.mixed_tree import SIDES
from tests.support.releases import BY_NAME, PREVIOUS, RELEASES, ROOT, git, skip_without

TEST_FILE = """
from broker_node.limits import WINDOW
from mq9.client.inflight import Inflight as Held
from mq9.client.task import Task

SIZES = [WINDOW]

def held(): return Held()
def _helper(client): return client.send()

def test_imported(): Held()
def test_constant(): print(SIZES)
def test_fixture(held): pass
def test_attribute(client): client._connection.close()
def test_driver_function(sdk): sdk.call("", "replay_scenario")
def test_program(client): _helper(client), Task, client.__class__
def test_program_with_driver(sdk): sdk.call("", "connect")
"""


def test_table_has_each_release_of_the_changelog():
    """Only the current version can be missing: its commit is unknown until it is released."""
    changelog = (ROOT / "CHANGELOG.md").read_text()
    released = set(re.findall(r"^## (\d+\.\d+)", changelog, re.MULTILINE))
    assert released - BY_NAME.keys() <= {mq9.__version__.rpartition(".")[0]}
    assert FEATURE_LEVEL - PREVIOUS.feature_level in (0, 1)


@pytest.mark.parametrize("release", RELEASES[1:], ids=lambda release: release.name)
def test_commit_has_the_feature_level_of_its_row(release):
    skip_without(release)
    folder = "mq9/common/config" if release.feature_level >= 11 else "mq9"
    source = git("show", f"{release.commit}:{folder}/features.py").decode()
    assert f"\nFEATURE_LEVEL: Final = {release.feature_level} " in source


def test_only_users_of_internals_are_left_out():
    users = users_of_internals(ast.parse(TEST_FILE), exported=["Task"])
    assert {name for name in users if name.startswith("test_")} == {
        "test_imported",
        "test_constant",
        "test_fixture",
        "test_attribute",
        "test_driver_function",
    }


@pytest.mark.parametrize(
    ("listed", "matched"),
    [
        ("a.py::test", ["a.py::test", "a.py::test[go-1]", "a.py::test[js-1]"]),
        ("a.py::test[go-*]", ["a.py::test[go-1]"]),
    ],
)
def test_listed_id_matches_its_cases(listed, matched):
    failure = KnownFailure("0.7", "client", listed, "added", "a field")
    test_ids = ["a.py::test", "a.py::test[go-1]", "a.py::test[js-1]", "a.py::test_more"]
    assert list(filter(failure.matches, test_ids)) == matched


def test_each_known_failure_belongs_to_a_run():
    """Otherwise nothing would check it."""
    for failure in known_failures.read():
        assert failure.release in BY_NAME, failure
        assert failure.new_side in SIDES, failure


def test_known_failure_needs_a_reason(tmp_path):
    path = tmp_path / "list.toml"
    path.write_text('[[failure]]\nreleases = ["0.7"]\nnew = ["client"]\ntests = ["a.py::test"]')
    with pytest.raises(ValueError, match="needs one of corrected, added, open"):
        known_failures.read(path)
