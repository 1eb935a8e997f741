"""For `mq9 work`: imports a function by its name, and notices changes of its source files."""

from __future__ import annotations

import asyncio
import sys
import sysconfig
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import click

from mq9.cli import output

POLL_S: Final = 0.3
_INSTALLED: Final = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


class FunctionSource:
    """A function in the form `package.module:function` or `path/file.py:function`."""

    def __init__(self, target: str) -> None:
        self._place, _, self._name = target.rpartition(":")
        if not self._place or not all(part.isidentifier() for part in self._name.split(".")):
            raise click.UsageError(
                f"{target!r} is not a function like agents:triage or src/agents.py:triage"
            )
        self.short_name = self._name.rpartition(".")[2]
        self._earlier = set(sys.modules)
        self._failed: set[str] = set()  # files whose import has failed, so that they are no modules
        self._started_s = time.time()
        self._changed_s: dict[str, float] = {}  # by file

    def load(self) -> Callable[..., Any]:
        """Import the function. Raises a ClickException, after it has printed the traceback of a failed import."""
        folder, module = self._locate()
        top = module.partition(".")[0]
        if top in self._earlier and Path(folder, f"{top}.py").exists():
            raise click.UsageError(
                f"Python has another module with the name {top}; rename {top}.py"
            )
        sys.path.insert(0, str(folder))
        try:
            found: Any = import_module(module)
        except Exception as failure:  # noqa: BLE001  # the code of the user can raise anything
            if isinstance(failure, ModuleNotFoundError) and f"{module}.".startswith(
                f"{failure.name}."
            ):
                raise click.UsageError(
                    f"there is no module {module} in {folder} or in the installed packages"
                ) from None
            self._report(failure)
            raise click.ClickException(f"the import of {self._place} has failed") from None
        own = [
            name
            for name, each in vars(found).items()
            if callable(each) and getattr(each, "__module__", "") == module
        ]
        for part in self._name.split("."):
            found = getattr(found, part, None)
        if not callable(found):
            raise click.UsageError(
                f"{self._place} has no function {self._name}; it has {', '.join(own) or 'none'}"
            )
        function: Callable[..., Any] = found
        return function

    def _locate(self) -> tuple[Path, str]:
        """The folder for `sys.path`, and the name of the module. A file in a package needs its full name for relative imports."""
        if not self._place.endswith(".py") and Path(self._place).name == self._place:
            return Path.cwd(), self._place
        file = Path(self._place.removesuffix(".py") + ".py").resolve()
        if not file.is_file():
            raise click.UsageError(f"there is no file {file}")
        folder = next(
            (each for each in file.parents if not (each / "__init__.py").exists()), file.parent
        )
        return folder, ".".join(file.relative_to(folder).with_suffix("").parts)

    def _report(self, failure: Exception) -> None:
        """Print the traceback, without the frames that import the module."""
        report = traceback.TracebackException.from_exception(failure)
        report.stack[:] = [frame for frame in report.stack[1:] if "importlib" not in frame.filename]
        self._failed = {frame.filename for frame in report.stack}
        if isinstance(failure, SyntaxError) and failure.filename:
            self._failed.add(failure.filename)
        output.note("".join(report.format()).rstrip())

    def files(self) -> set[str]:
        """The files that the program of the user has imported until now, without installed packages."""
        modules = [
            module for name, module in sys.modules.copy().items() if name not in self._earlier
        ]
        # lazy modules load at other accesses
        files = {getattr(module, "__dict__", {}).get("__file__") for module in modules}
        return {file for file in files | self._failed if file and not file.startswith(_INSTALLED)}

    async def wait_for_change(self) -> str:
        """Wait until a source file changes, and return that file."""
        while True:
            await asyncio.sleep(POLL_S)  # Python has no portable notification of changes
            for file in self.files():
                with suppress(OSError):  # an editor is replacing it
                    if self._has_changed(file):
                        return file

    def _has_changed(self, file: str) -> bool:
        changed_s = Path(file).stat().st_mtime
        return (
            self._changed_s.setdefault(file, changed_s) != changed_s
            or self._started_s < changed_s <= time.time()
        )
