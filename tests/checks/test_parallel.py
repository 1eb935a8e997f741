"""`pytest --processes` reports what one process would report, and runs one real cluster at a time in a lane."""

from pathlib import Path

import pytest

from tests.checks.pytest_runs import run

pytestmark = pytest.mark.slow


def pids(path: Path) -> list[str]:
    return path.read_text().split()


def test_each_test_runs_once_and_clusters_in_one_process(tmp_path: Path) -> None:
    tests = """
@pytest.fixture(scope="session", autouse=True)
def shared():
    record("setups")
    yield
    record("teardowns")

@pytest.mark.parametrize("number", range(30))
def test_other(number):
    record("others")

@pytest.mark.real_cluster
@pytest.mark.parametrize("number", range(10))
def test_cluster(number):
    record("clusters")
"""
    done = run(tmp_path, tests)
    assert (done.returncode, " 40 passed in " in done.stdout) == (0, True), done.stdout
    assert [len(pids(tmp_path / name)) for name in ("collections", "others", "clusters")] == [
        1,
        30,
        10,
    ]
    assert len(set(pids(tmp_path / "clusters"))) == 1
    assert len(set(pids(tmp_path / "setups"))) == 3
    assert sorted(pids(tmp_path / "setups")) == sorted(pids(tmp_path / "teardowns"))


def test_failures_skips_warnings_and_output_are_reported(tmp_path: Path) -> None:
    tests = """
@pytest.mark.parametrize("number", range(6))
def test_fails(number):
    os.write(1, b"output of %d." % number)
    assert number < 0

def test_skips():
    pytest.skip("the reason")

def test_warns():
    warnings.warn("the warning", DeprecationWarning)
"""
    done = run(tmp_path, tests)
    assert done.returncode == 1
    assert "6 failed, 1 passed, 1 skipped, 1 warning" in done.stdout
    assert all(f"-\noutput of {number}.\n" in done.stdout for number in range(6))
    assert all(
        text in done.stdout
        for text in ("assert 5 < 0", "the reason", "DeprecationWarning: the warning")
    )


def test_crash_fails_only_its_test(tmp_path: Path) -> None:
    tests = """
@pytest.mark.parametrize("number", range(20))
def test_crashes(number):
    if number in (0, 7, 19):
        os._exit(3)
"""
    done = run(tmp_path, tests)
    assert done.returncode == 1
    assert "3 failed, 17 passed" in done.stdout
    assert "has ended with the code 3" in done.stdout


def test_timeout_is_reported_as_one(tmp_path: Path) -> None:
    tests = """
@pytest.mark.timeout(0.1, func_only=True)
def test_hangs():
    os.read(os.pipe()[0], 1)

def test_other(): pass
"""
    done = run(tmp_path, tests, "-p", "timeout")
    assert "1 failed, 1 passed" in done.stdout
    assert "Failed: Timeout" in done.stdout


def test_first_failure_can_end_the_run(tmp_path: Path) -> None:
    tests = """
@pytest.mark.parametrize("number", range(100))
def test_fails(number):
    record("runs")
    assert number < 0
"""
    assert run(tmp_path, tests, "-x").returncode == 1
    assert len(pids(tmp_path / "runs")) <= 6  # each process already has two tests


def test_error_in_a_module_fails_the_run(tmp_path: Path) -> None:
    (tmp_path / "test_broken.py").write_text("import nothing_like_this")
    done = run(tmp_path, "def test_one(): pass\ndef test_two(): pass")
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert "nothing_like_this" in done.stdout
