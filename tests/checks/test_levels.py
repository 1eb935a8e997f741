"""The tests that a change selects."""

import shutil
import subprocess
from itertools import product
from pathlib import Path

import pytest

from tests.support.changes import Change, cases_to_run, changed_files
from tests.support.folders import FOLDERS
from tests.support.sample import Case
from tests.support.server import ROOT


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_table_has_each_folder() -> None:
    listed = subprocess.run(
        ["git", "ls-files", "-z"], cwd=ROOT, capture_output=True, text=True, check=False
    )
    if not listed.stdout:
        pytest.skip("only git knows which folders belong to the project")
    folders = {
        folder for file in listed.stdout.split("\0")[:-1] for folder in Path(file).parents[:-1]
    }
    outer = {
        folder.as_posix() for folder in folders if folder.parent.as_posix() in (".", "tests", "sdk")
    }
    assert outer - FOLDERS.keys() == {"tests"}


def test_table_names_only_what_exists() -> None:
    names = {*FOLDERS, *(name for folder in FOLDERS.values() for name in folder.affects)}
    assert not [name for name in names if not (ROOT / name.partition("::")[0]).exists()]
    functions = [name.split("::") for name in FOLDERS if "::" in name]
    assert not [name for file, name in functions if f"def {name}(" not in (ROOT / file).read_text()]


FILES = {
    "tests/cli/conftest.py": "from tests.meta import (\n    cluster,\n)",
    "tests/cli/test_a.py": "",
    "tests/cluster/processes.py": "from tests.meta.cluster import MetaCluster",
    "tests/cluster/test_a.py": "",
    "tests/meta/test_a.py": "",
    "tests/meta/test_b.py": "read('alerts.yml')",
    "tests/nats/test_a.py": "start(KAFKA_PORT)",
    "tests/protocols/kafka/new/test_a.py": "",
    "tests/v1/test_a.py": "run('-m', 'tests.cluster.processes')",
}
TESTS = {path for path in FILES if "/test_" in path}


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.parametrize(
    ("changed", "affected"),
    [
        ("broker_node/dispatch/broker.py", TESTS),
        ("broker_node/protocols/new/server.py", TESTS),
        ("Makefile", TESTS),
        ("tests/conftest.py", TESTS),
        (
            "broker_node/protocols/kafka/server.py",
            {"tests/nats/test_a.py", "tests/protocols/kafka/new/test_a.py"},
        ),
        ("mq9/cli/mailboxes/dlq.py", {"tests/cli/test_a.py"}),
        ("tests/meta/test_b.py", {"tests/meta/test_b.py"}),
        ("tests/meta/fixtures/old.bin", {"tests/meta/test_a.py", "tests/meta/test_b.py"}),
        (
            "tests/meta/cluster.py",
            {
                "tests/meta/test_a.py",
                "tests/meta/test_b.py",
                "tests/cli/test_a.py",
                "tests/v1/test_a.py",
            },
        ),
        ("deploy/alerts.yml", {"tests/meta/test_b.py"}),
        ("CHANGELOG.md", set()),
    ],
)
def test_change_selects_its_tests(root: Path, changed: str, affected: set[str]) -> None:
    assert set(filter(Change(root, [changed]).affects, TESTS)) == affected


def test_change_of_a_client_selects_its_language(root: Path) -> None:
    def languages(*files: str) -> list[str]:
        change = Change(root, files)
        return [
            each
            for each in ("", "python", "go", "js")
            if change.affects("sdk/conformance/test_new.py", each)
        ]

    assert languages("sdk/go/client.go") == ["", "go"]
    assert languages("sdk/go/client.go", "sdk/js/src/client.ts") == ["", "go", "js"]
    assert languages("sdk/go/client.go", "mq9/errors.py") == ["", "python", "go", "js"]


@pytest.mark.slow
def test_changes_include_commits_edits_and_new_files(root: Path) -> None:
    def git(*arguments: str) -> None:
        subprocess.run(
            ["git", "-c", "user.name=a", "-c", "user.email=a@b", *arguments],
            cwd=root,
            capture_output=True,
            check=True,
        )

    git("init")
    git("add", ".")
    git("commit", "-m", "first")
    git("branch", "base")
    git("mv", "tests/cli/conftest.py", "tests/cli/moved.py")
    git("commit", "-m", "second")
    (root / "tests/v1/test_a.py").write_text("")
    (root / "ein größerer Name").touch()
    expected = [
        "ein größerer Name",
        "tests/cli/conftest.py",
        "tests/cli/moved.py",
        "tests/v1/test_a.py",
    ]
    assert sorted(changed_files(root, "base")) == expected
    with pytest.raises(pytest.UsageError, match=r"BASE=.*missing"):
        changed_files(root, "missing")


def test_core_change_samples_only_what_no_other_change_affects(root: Path) -> None:
    def matrix(path):
        return {Case(f"{path}::test[{each}]", each) for each in product(range(4), repeat=3)}

    fast, cli, meta = (matrix(f"tests/{name}/test_a.py") for name in ("v1", "cli", "meta"))
    assert cases_to_run(root, ["mq9/cli/mailboxes/dlq.py"], fast, cli | meta) == cli
    selected = cases_to_run(root, ["mq9/cli/mailboxes/dlq.py", "mq9/errors.py"], fast, cli | meta)
    assert fast | cli < selected < fast | cli | meta
