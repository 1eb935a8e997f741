"""`make run` with the newest Python, after an installation with another one has failed."""

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

import mq9
from tests.support.server import ROOT, ServerProcess

NEWEST: Final = "python3.15"
STAMP: Final = ".venv/.installed"
FOLDERS: Final = ("mq9", "broker_node", "meta_service", "scripts")
FILES: Final = (
    "Makefile",
    "pyproject.toml",
    "README.md",
    "LICENSE",
    "tests/client/test_type_hints.py",
)
INHERITED: Final = ("VIRTUAL_ENV", "VENV", "MAKEFLAGS", "PYTHON", "PYTHONPATH")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        shutil.which(NEWEST) is None,
        reason=f"{NEWEST} is not installed: see scripts/system-packages",
    ),
]


def run(clone: Path, *command: str, code: int = 0, **variables: str) -> str:
    env = {name: value for name, value in os.environ.items() if name not in INHERITED} | variables
    done = subprocess.run(command, cwd=clone, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    clone = tmp_path / "clone"
    for folder in FOLDERS:
        shutil.copytree(
            ROOT / folder, clone / folder, ignore=shutil.ignore_patterns("__pycache__", "*.so")
        )
    for file in FILES:
        shutil.copy(ROOT / file, clone)
    without_packages = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(clone)}
    assert "The installation failed" in run(
        clone, "make", STAMP, f"PYTHON={sys.executable}", code=2, **without_packages
    )
    run(clone, "make", STAMP, f"PYTHON={NEWEST}")
    assert (clone / ".venv" / "lib" / NEWEST).is_dir()
    return clone


@pytest.mark.anyio
async def test_installation_works_with_the_newest_python(clone: Path, tmp_path: Path) -> None:
    """One test, because tests in several processes would each need an installation."""
    await check_keyword_search(clone, tmp_path)
    check_lazy_annotations(clone)
    check_package_wins_over_a_folder_of_its_name(clone, tmp_path)
    check_only_an_unusable_environment_is_replaced(clone)
    check_wrong_python_leaves_the_environment(clone)


def test_environment_of_the_user_is_never_removed(tmp_path: Path) -> None:
    run(tmp_path, sys.executable, "-m", "venv", "--without-pip", "mine")
    before = sorted(tmp_path.rglob("*"))
    assert "Remove it" in run(ROOT, "scripts/venv", str(tmp_path / "mine"), code=1, PYTHON=NEWEST)
    assert sorted(tmp_path.rglob("*")) == before


def check_package_wins_over_a_folder_of_its_name(clone: Path, tmp_path: Path) -> None:
    (tmp_path / "mq9").mkdir()
    (tmp_path / "hello.py").write_text("import mq9\nprint(mq9.__file__)")
    printed = run(tmp_path, str(clone / ".venv" / "bin" / "python"), "hello.py")
    assert printed.strip() == str(clone / "mq9" / "__init__.py")


async def check_keyword_search(clone: Path, tmp_path: Path) -> None:
    variables = {
        "PYTHONPATH": "",
        "PYTHONWARNINGS": "error",
        "HF_HUB_CACHE": str(tmp_path / "models"),
        "HF_HUB_OFFLINE": "1",
    }
    server = ServerProcess(
        tmp_path,
        command=[str(clone / ".venv/bin/mq9"), "server"],
        environment=variables,
        monitor_port=0,
    )
    server.start()
    try:
        assert "keyword search replaces the built-in model" in server.log
        async with (
            mq9.connect(server.url) as client,
            client.agent("rain", "Forecasts the weather") as agent,
        ):
            found = await client.command("AGENT.DISCOVER", fields={"semantic": "weather"})
            assert (found["mode"], [each["name"] for each in found["agents"]]) == (
                "keyword",
                ["rain"],
            )
            async with agent.work(lambda city: f"rain in {city}"):
                assert (
                    await (await client.submit("rain", "Oslo")).result(timeout_s=30)
                    == "rain in Oslo"
                )
    finally:
        assert server.stop() == 0
    server.check_log()
    assert "download" not in server.log


def check_lazy_annotations(clone: Path) -> None:
    """pytest is pure Python, so that of this environment saves an installation."""
    program = f"import sys; sys.path.append({str(Path(pytest.__file__).parents[1])!r}); import pytest; sys.exit(pytest.main())"
    options = (
        "--disable-plugin-autoload",
        "--config-file",
        os.devnull,
        "--rootdir",
        str(clone),
        "-W",
        "error",
        "--verbose",
    )
    assert "[lazy-plain] PASSED" in run(
        clone, ".venv/bin/python", "-c", program, *options, "test_type_hints.py"
    )


def check_only_an_unusable_environment_is_replaced(clone: Path) -> None:
    is_current = ("make", "--question", STAMP)
    run(clone, *is_current)
    run(clone, *is_current, f"PYTHON={NEWEST}")
    run(clone, *is_current, f"PYTHON={sys.executable}", code=1)

    mark = clone / ".venv" / ".unfinished"
    mark.write_text(str(os.getpid()))  # an installation that still runs
    run(clone, *is_current)
    mark.write_text(run(clone, "sh", "-c", "echo $$"))  # one that was killed
    run(clone, *is_current, code=1)
    mark.unlink()

    python = clone / ".venv" / "bin" / "python"
    removed = python.rename(python.with_name("removed"))
    run(clone, *is_current, code=1)
    removed.rename(python)


def check_wrong_python_leaves_the_environment(clone: Path) -> None:
    assert "missing or older: python3.1." in run(clone, "make", STAMP, "PYTHON=python3.1", code=2)
    run(clone, "make", "--question", STAMP)
