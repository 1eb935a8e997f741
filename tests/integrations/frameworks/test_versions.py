"""An adapter runs only with the release of its framework that it is tested with."""

import os
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from mq9.integrations.durable.versions import TESTED, importing

REPAIR = f"Run `pip install pydantic-ai-slim=={TESTED['pydantic-ai-slim']}`"


@pytest.fixture(autouse=True)
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delenv("MQ9_UNTESTED_FRAMEWORKS", raising=False)  # `make newest` sets it


def pretend_installed(package: str, version: str, folder: Path) -> None:
    (metadata := folder / f"{package.replace('-', '_')}-{version}.dist-info").mkdir()
    (metadata / "METADATA").write_text(f"Name: {package}\nVersion: {version}\n")


@pytest.mark.parametrize("found", ["2.9.0", TESTED["pydantic-ai-slim"] + ".1", "2.999.0", "9.0b1"])
def test_untested_version_is_refused_with_the_repair(found: str, tmp_path: Path) -> None:
    pretend_installed("pydantic-ai-slim", found, tmp_path)
    with pytest.raises(ImportError) as refusal, importing("pydantic-ai-slim"):
        pass
    assert f"not tested with pydantic-ai-slim {found}," in str(refusal.value)
    assert REPAIR in str(refusal.value)


def test_error_with_the_tested_version_is_not_blamed_on_it(tmp_path: Path) -> None:
    pretend_installed("pydantic-ai-slim", TESTED["pydantic-ai-slim"], tmp_path)
    with pytest.raises(ModuleNotFoundError), importing("pydantic-ai-slim"):
        import_module("a_missing_module")


def test_accepted_version_is_imported_and_named_if_that_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_installed("pydantic-ai-slim", "2.999.0", tmp_path)
    monkeypatch.setenv("MQ9_UNTESTED_FRAMEWORKS", "1")
    with pytest.raises(ImportError) as failure, importing("pydantic-ai-slim"):
        import_module("a_renamed_module")
    assert "cannot use pydantic-ai-slim 2.999.0: No module named" in str(failure.value)
    assert REPAIR in str(failure.value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("adapter", "package"),
    [
        ("langgraph", "langchain-core"),
        ("langgraph", "langgraph"),
        ("langgraph", "langgraph-prebuilt"),
        ("openai_agents", "openai-agents"),
        ("pydantic_ai", "pydantic-ai-slim"),
    ],
)
def test_each_adapter_checks_its_packages(adapter: str, package: str, tmp_path: Path) -> None:
    pretend_installed(package, "999.0", tmp_path)
    done = subprocess.run(
        [sys.executable, "-c", f"import mq9.integrations.{adapter}"],
        env=os.environ | {"PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "ImportError: this adapter of mq9 is not tested with" in done.stderr
    assert f"{package} 999.0" in done.stderr
