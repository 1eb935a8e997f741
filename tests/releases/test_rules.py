"""The table of releases, and the list of known failures."""

import pytest

from mq9.common.config.features import FEATURE_LEVEL
from tests.releases import known_failures
from tests.releases.known_failures import KnownFailure
from tests.releases.mixed_tree import SIDES
from tests.support.releases import PREVIOUS, RELEASES, git, skip_without


def test_table_ends_with_the_previous_release():
    assert FEATURE_LEVEL - PREVIOUS.feature_level in (0, 1)


@pytest.mark.parametrize("release", RELEASES[1:], ids=lambda release: release.name)
def test_commit_has_the_feature_level_of_its_row(release):
    skip_without(release)
    folder = "mq9/common/config" if release.feature_level >= 11 else "mq9"
    source = git("show", f"{release.commit}:{folder}/features.py").decode()
    assert f"\nFEATURE_LEVEL: Final = {release.feature_level} " in source


@pytest.mark.parametrize(
    ("listed", "matched"),
    [
        ("a.py::test", ["a.py::test", "a.py::test[go-1]", "a.py::test[js-1]"]),
        ("a.py::test[go-*]", ["a.py::test[go-1]"]),
    ],
)
def test_listed_id_matches_its_cases(listed, matched):
    failure = KnownFailure("client", listed, "added", "a field")
    test_ids = ["a.py::test", "a.py::test[go-1]", "a.py::test[js-1]", "a.py::test_more"]
    assert list(filter(failure.matches, test_ids)) == matched


def test_each_known_failure_belongs_to_a_run():
    """Otherwise nothing would check it."""
    for failure in known_failures.read():
        assert failure.new_side in SIDES, failure


def test_known_failure_needs_a_reason(tmp_path):
    path = tmp_path / "list.toml"
    path.write_text('[[failure]]\nnew = ["client"]\ntests = ["a.py::test"]')
    with pytest.raises(ValueError, match="needs one of upgrade, added, open"):
        known_failures.read(path)
