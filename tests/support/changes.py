"""Finds the tests that a change can affect, from the table in folders.py and from the text of the tests."""

import ast
import re
import subprocess
from collections.abc import Iterable
from pathlib import Path, PurePosixPath
from typing import Final

import pytest

from tests.support.folders import EVERYTHING, enclosing, folder_of
from tests.support.sample import Case, sample

_SEARCHED: Final = (*EVERYTHING.affects, "bench", "scripts")  # tests import modules of all these
_MODULE: Final = re.compile(r"\b(?:tests|sdk|bench|scripts)(?:\.\w+)+")
_IMPORT: Final = re.compile(r"from ([\w.]+) import (\([^)]*|.*)")


def changed_files(root: Path, base: str) -> list[str]:
    """The files that differ from the newest commit that HEAD and `base` have in common, also those that git does not track."""
    changed = _git(root, "diff", "-z", "--name-only", "--no-renames", "--merge-base", base, "--")
    return _names(changed + _git(root, "ls-files", "-z", "--others", "--exclude-standard"))


def edited_tests(root: Path, base: str) -> dict[str, set[str]]:
    """The functions of each changed file of tests that are new, or whose code has changed."""
    files = [file for file in changed_files(root, base) if _is_test(file)]
    (commit,) = _git(root, "merge-base", base, "HEAD").split()
    known = _names(_git(root, "ls-tree", "-z", "-r", "--name-only", commit))
    edited = {}
    for file in files:
        old = _git(root, "show", f"{commit}:{file}") if file in known else ""
        new = (root / file).read_text() if (root / file).exists() else ""
        if names := {name for name, _ in _functions(new) - _functions(old)}:
            edited[file] = names
    return edited


def _functions(source: str) -> set[tuple[str, str]]:
    """The name and the code of each function, without its layout and its comments."""
    return {
        (node.name, ast.dump(node))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    }


def _names(output: str) -> list[str]:
    return output.split("\0")[:-1]


def _git(root: Path, *arguments: str) -> str:
    done = subprocess.run(
        ["git", *arguments], cwd=root, capture_output=True, text=True, check=False
    )
    if done.returncode:
        reason = done.stderr.partition("\n")[0]
        raise pytest.UsageError(
            f"git cannot list the changes; name another branch or commit with BASE=...: {reason}"
        )
    return done.stdout


class Change:
    """Some changed files. All paths begin at the root of the repository."""

    def __init__(self, root: Path, files: Iterable[str]) -> None:
        sources = (path for folder in _SEARCHED for path in (root / folder).rglob("*.py"))
        self._texts = {path.relative_to(root).as_posix(): path.read_text() for path in sources}
        self._imports = {path: _imported_files(text) for path, text in self._texts.items()}
        self._tests = {path: text.lower() for path, text in self._texts.items() if _is_test(path)}
        self._matches: dict[str, list[str]] = {}
        self._affected: set[tuple[str, str]] = set()  # a folder or a file, and a language or ""
        for file in files:
            language = folder_of(file).language
            self._affected |= {(path, language) for path in self._affected_by(file)}

    def affects(self, path: str, language: str = "") -> bool:
        """Whether to run a test in this file. `language`: of the client that it tests, if there is one."""
        places = enclosing(path)
        languages = {only for place, only in self._affected if place in places}
        if not language:
            return bool(languages)
        return bool(languages & {"", language})

    def _affected_by(self, file: str) -> set[str]:
        folder = folder_of(file)
        if folder is EVERYTHING:
            return set(folder.affects)
        name = PurePosixPath(file).name
        words = [folder.word] if folder.word else []
        if name not in ("__init__.py", "conftest.py"):
            words.append(re.escape(name))
        files = {path for word in words for path in self._tests_with(word)}
        files |= self._importers(file)
        with_fixtures = {enclosing(path)[1] for path in files if path.endswith("/conftest.py")}
        is_data_of_tests = file.startswith(EVERYTHING.affects) and not _is_test(file)
        own_folder = enclosing(file)[-2:-1] if is_data_of_tests else []
        return {*folder.affects, *files, *with_fixtures, *own_folder}

    def _tests_with(self, word: str) -> list[str]:
        """The files of tests that match a regular expression. Many changed files share one."""
        if word not in self._matches:
            search = re.compile(word.lower()).search
            self._matches[word] = [path for path, text in self._tests.items() if search(text)]
        return self._matches[word]

    def _importers(self, file: str) -> set[str]:
        """The file, and all files that import it, also through others."""
        found, new = set(), {file}
        while new:
            found |= new
            new = {path for path, imports in self._imports.items() if imports & new} - found
        return found


def cases_to_run(root: Path, files: list[str], fast: set[Case], slow: set[Case]) -> set[Case]:
    """The affected tests. A change of the core affects all, and gets those that CI runs."""
    outside_core = [file for file in files if folder_of(file) is not EVERYTHING]
    change = Change(root, outside_core)
    selected = {case for case in fast | slow if change.affects(case.path, case.language)}
    has_core_change = outside_core != files
    return selected | fast | sample(slow) if has_core_change else selected


def _is_test(path: str) -> bool:
    return PurePosixPath(path).match("test_*.py")


def _imported_files(text: str) -> set[str]:
    """The files of all modules that a text names. `from a import b` can name the module `a.b`."""
    modules = set(_MODULE.findall(text))
    modules |= {
        f"{package}.{name}"
        for package, names in _IMPORT.findall(text)
        for name in re.findall(r"\w+", names)
    }
    return {module.replace(".", "/") + ".py" for module in modules}
