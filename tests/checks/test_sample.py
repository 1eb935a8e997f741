"""The fixed set of CI."""

from collections.abc import Hashable, Iterable
from itertools import combinations, product
from pathlib import Path
from random import Random

import pytest

from tests.checks.pytest_runs import run
from tests.support.left_out import LEFT_OUT
from tests.support.sample import CASES_MAX, PAIRWISE_CASES_MAX, Case, sample


def matrix(*sizes: int, function: str = "test") -> list[Case]:
    return [Case(f"a.py::{function}[{values}]", values) for values in product(*map(range, sizes))]


def columns(cases: Iterable[Case], *numbers: int) -> set[tuple[Hashable, ...]]:
    return {tuple(case.values[number] for number in numbers) for case in cases}


@pytest.mark.parametrize("sizes", [(), (1,), (2, 2, 2), (PAIRWISE_CASES_MAX + 1,)])
def test_lists_and_small_matrices_stay_whole(sizes: tuple[int, ...]) -> None:
    assert sample(matrix(*sizes)) == set(matrix(*sizes))


@pytest.mark.parametrize("count", [120, 70])
def test_each_pair_stays_also_in_a_matrix_with_gaps(count: int) -> None:
    cases = Random(count).sample(matrix(5, 4, 3, 2), count)
    selected = sample(cases)
    assert selected < set(cases)
    assert len(selected) < 30
    for pair in combinations(range(4), 2):
        assert columns(selected, *pair) == columns(cases, *pair)


def test_matrix_with_too_many_pairs_keeps_each_value() -> None:
    rows = PAIRWISE_CASES_MAX // 3 + 1
    selected = sample(matrix(rows, 3))
    assert (len(selected), len(columns(selected, 0)), len(columns(selected, 1))) == (rows, rows, 3)


@pytest.mark.parametrize("name", CASES_MAX)
def test_expensive_test_exists_and_keeps_different_values(name: str) -> None:
    path, _, function = name.partition("::")
    assert f"def {function}" in (Path(__file__).parents[2] / path).read_text()
    selected = sample(
        Case(f"{path}::{function}[{values}]", values) for values in product(range(8), repeat=2)
    )
    assert (
        len(selected) == len(columns(selected, 0)) == len(columns(selected, 1)) == CASES_MAX[name]
    )


@pytest.mark.parametrize(("path", "functions"), LEFT_OUT.items(), ids=list(LEFT_OUT))
def test_only_the_listed_functions_are_left_out(path: str, functions: tuple[str, ...]) -> None:
    source = (Path(__file__).parents[2] / path).read_text()
    assert [each for each in functions if f"def {each}(" not in source] == []
    other = Case(f"{path}::test_other")
    assert sample([other, *(Case(f"{path}::{each}[1]", (1,)) for each in functions)]) == (
        {other} if functions else set()
    )


@pytest.mark.slow
def test_each_test_is_in_one_lane(tmp_path: Path) -> None:
    tests = "@pytest.mark.real_cluster\ndef test_cluster(): pass\ndef test_plain(): pass\n"
    (tmp_path / "tests/cli").mkdir(parents=True)
    (tmp_path / "tests/cli/test_cli.py").write_text(
        "import pytest\n@pytest.mark.real_cluster\ndef test_command(): pass\n"
    )

    def selected(lane: str) -> set[str]:
        done = run(
            tmp_path,
            tests,
            "-p",
            "tests.support.levels",
            "--collect-only",
            "-q",
            "--sample",
            f"--lane={lane}",
        )
        return {line.partition("::")[2] for line in done.stdout.splitlines() if "::" in line}

    assert (selected("clusters"), selected("rest")) == (
        {"test_cluster"},
        {"test_plain", "test_command"},
    )


def test_other_functions_have_no_effect() -> None:
    first, second = matrix(4, 3, 3), matrix(4, 3, 3, function="other")
    assert sample(first + second) == sample(first) | sample(second)


def test_fewer_languages_keep_python_and_share_the_others() -> None:
    languages = {"go", "js", "python", "rust"}
    cases = [
        Case(f"a.py::test_{number}[{each}]", (each,), each)
        for number in range(20)
        for each in languages
    ]
    selected = [case.language for case in sample(cases, languages_max=2)]
    assert (len(selected), selected.count("python"), set(selected)) == (40, 20, languages)


@pytest.mark.slow
def test_seeds_and_order_do_not_change_the_set(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tests = """
@pytest.fixture(params=[[], {}, object()])
def first():
    pass

@pytest.mark.parametrize("second", [1, True, "1"], ids=repr)
@pytest.mark.parametrize("third", {"a", "b", "c"})
def test_matrix(first, second, third):
    pass

def test_plain():
    pass
"""

    def selected(seed: str, option: str) -> set[str]:
        monkeypatch.setenv("PYTHONHASHSEED", seed)
        plugins = ("-p", "tests.support.levels", "-p", "randomly", f"--randomly-seed={seed}")
        done = run(tmp_path, tests, *plugins, "--collect-only", "-q", option)
        return {line.partition("::")[2] for line in done.stdout.splitlines() if "::" in line}

    names = selected("1", "--sample")
    assert names == selected("2", "--sample=7")
    assert "test_plain" in names
    assert len(names) < 15
    assert len({pair for name in names for pair in combinations(name.split("-"), 2)}) == 27
