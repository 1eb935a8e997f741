"""The six parts: their tests, their packages, and their times."""

import ast
import os
import re
import subprocess
import sys
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from packaging.requirements import Requirement

from scripts.parts import modules_of, table_of_times
from tests.support.folders import ADAPTERS, CORE, FOLDERS, PARTS, part_of, parts_in
from tests.support.server import ROOT

PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
EXTRAS = PYPROJECT["project"]["optional-dependencies"]
TEST_FOLDERS = PYPROJECT["tool"]["pytest"]["ini_options"]["testpaths"]
FRAMEWORK_PACKAGES = ("a2a-sdk", "langchain", "langgraph", "mcp", "openai-agents", "pydantic-ai")
FRAMEWORK_IMPORT = re.compile(
    r"^ *(?:from|import) (?:a2a|agents|langchain\w*|langgraph|mcp|pydantic_ai|tests\.integrations"
    r"|mq9\.a2a|mq9\.integrations\.(?:a2a|lang\w+|mcp\w*|openai_agents|pydantic_ai))\b",
    re.MULTILINE,
)


def all_test_files() -> list[str]:
    files = (file for folder in TEST_FOLDERS for file in (ROOT / folder).rglob("test_*.py"))
    return [file.relative_to(ROOT).as_posix() for file in files]


def requirements_of(extra: str) -> Iterator[Requirement]:
    for requirement in map(Requirement, EXTRAS[extra]):
        if requirement.name != "mq9":
            yield requirement
            continue
        for included in requirement.extras:
            yield from requirements_of(included)


def collect(root: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "--quiet", "--assert=plain"]
    command += ["--disable-plugin-autoload", "--import-mode=importlib", "-p", "tests.support.parts"]
    # The variable keeps the folder `tests` of the copy out of `sys.path`.
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTHONSAFEPATH": "1"}
    return subprocess.run(
        [*command, *arguments], cwd=root, env=env, capture_output=True, text=True, check=False
    )


@pytest.mark.slow
def test_each_test_is_in_exactly_one_part(tmp_path: Path) -> None:
    """pytest collects a tree with a test in each folder and for each row that names tests."""
    one_per_folder = {Path(file).parent: file for file in all_test_files()}
    rows = [name for name in FOLDERS if "/test_" in name]
    functions = defaultdict(lambda: {"test_other"})
    for name in (*one_per_folder.values(), *rows):
        file, _, function = name.partition("::")
        functions[file].add(function or "test_other")
    for file, names in functions.items():
        (tmp_path / file).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / file).write_text("".join(f"def {name}(): pass\n" for name in names))
    (tmp_path / "pytest.ini").touch()

    selected = {
        part: re.findall(r"\S+::\w+", collect(tmp_path, f"--part={part}").stdout) for part in PARTS
    }
    assert all(selected.values())
    assert sorted(test for tests in selected.values() for test in tests) == sorted(
        f"{file}::{name}" for file, names in functions.items() for name in names
    )


@pytest.mark.slow
def test_modules_of_other_parts_are_not_imported(tmp_path: Path) -> None:
    for file in ("tests/integrations/conftest.py", "tests/access/test_gateways.py"):
        (tmp_path / file).parent.mkdir(parents=True)
        (tmp_path / file).write_text("import a_missing_framework")
    (tmp_path / "pytest.ini").touch()
    assert collect(tmp_path, "--part=core").returncode == pytest.ExitCode.OK
    assert "a_missing_framework" in collect(tmp_path, "--part=adapters").stdout
    mistyped = collect(tmp_path, "--part=core", "-k", "mistyped")
    assert mistyped.returncode == pytest.ExitCode.NO_TESTS_COLLECTED


@pytest.mark.parametrize(
    ("test", "part"),
    [
        ("tests/access/test_new.py::test[a/b::c]", "core"),
        ("tests/access/test_gateways.py::TestClass::test", "adapters"),
        ("tests/broker/test_dual_stack.py::test_a2a_gateway_has_both_families[1]", "adapters"),
        ("tests/broker/test_dual_stack.py::test_a2a_gateway_has_both_families_too", "core"),
        ("tests/deploy/paths/test_new.py::test", "sdks"),
    ],
)
def test_longest_name_decides(test: str, part: str) -> None:
    assert part_of(test) == part


def test_each_part_has_a_check_packages_and_a_job() -> None:
    assert f"\nPARTS := {' '.join(PARTS)}\n" in (ROOT / "Makefile").read_text()
    assert Requirement(EXTRAS["dev"][0]).extras == {f"dev-{part}" for part in PARTS}
    workflow = yaml.safe_load((ROOT / ".github/workflows/check.yml").read_text())
    assert workflow["jobs"]["part"]["strategy"]["matrix"]["part"] == list(PARTS)


def test_only_the_adapters_install_frameworks() -> None:
    assert {
        part
        for part in PARTS
        for requirement in requirements_of(f"dev-{part}")
        if requirement.name.startswith(FRAMEWORK_PACKAGES)
    } == {ADAPTERS}


@pytest.mark.slow
def test_only_tests_of_the_adapters_import_frameworks() -> None:
    """A test that fails here needs a row in tests/support/folders.py."""
    misplaced = []
    for file in all_test_files():
        text = (ROOT / file).read_text()
        if parts_in(file) == {ADAPTERS} or not FRAMEWORK_IMPORT.search(text):
            continue
        misplaced += [
            f"{file}:{node.lineno}"
            for node in ast.parse(text).body
            if FRAMEWORK_IMPORT.search(ast.unparse(node))
            and part_of(f"{file}::{getattr(node, 'name', '')}") != ADAPTERS
        ]
    assert not misplaced


def test_constraints_pin_a_permitted_version_of_each_package() -> None:
    """`make lock UPGRADE=` repairs them."""
    pinned = defaultdict(list)
    for pin in map(Requirement, (ROOT / "constraints.txt").read_text().splitlines()):
        assert pin.url is None
        [exact] = pin.specifier
        pinned[pin.name].append(exact.version)
    requirements = [*map(Requirement, PYPROJECT["project"]["dependencies"])]
    requirements += [each for extra in ("dev", "hnsw", "site") for each in requirements_of(extra)]
    assert not [each for each in requirements if not any(each.specifier.filter(pinned[each.name]))]


def test_types_of_a_part_leave_out_the_others() -> None:
    core = modules_of(CORE)
    assert {"broker_node/installed.py", "meta_service/__main__.py", "mq9/errors.py"} <= set(core)
    assert [path for path in core if "peer_pb2." in path] == ["meta_service/api/v1/peer_pb2.pyi"]
    assert not [path for path in core if path.startswith(("mq9/integrations/", "mq9/client/"))]


def test_times_are_summed_by_part() -> None:
    lines = [
        "1.50\t1.00\ttests/mailbox/test_a.py::test",
        "1200.50\t2.00\ttests/meta/test_a.py::test[a\tb]",
        "4.00\t8.00\tsdk/conformance/test_a.py::test[go]",
    ]
    rows = list(table_of_times(lines))
    assert "| `core` | 2 | 1,202 s | 3 s |" in rows
    assert "| `sdks` | 1 | 4 s | 8 s |" in rows
    assert "| `client` | 0 | 0 s | 0 s |" in rows
