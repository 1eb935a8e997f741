"""For `mq9 work`: imports a function by its name, and notices changes of its source files.

The source files are those of all modules that appear after the `FunctionSource` is created, except
installed packages. After a failed import, the files of its traceback count too.
"""

import asyncio
import sys
import sysconfig
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import click

from mq9.cli.common import output

POLL_S: Final = 0.3
# The kernel takes file times from a clock that advances in ticks, and so lags behind `time.time()`.
_MTIME_LAG_S: Final = 0.05
_LIBRARY_FOLDERS: Final = tuple(
    sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")
)


class FunctionSource:
    """A function in the form `package.module:function` or `path/file.py:function`."""

    def __init__(self, target: str) -> None:
        self._place, _, self._name = target.rpartition(":")
        if not self._place or not all(part.isidentifier() for part in self._name.split(".")):
            raise click.UsageError(
                f"{target!r} is not a function like agents:triage or src/agents.py:triage"
            )
        self.short_name = self._name.rpartition(".")[2]
        self._earlier_modules = set(sys.modules)
        self._failed_files: set[str] = set()  # A failed import leaves no module in `sys.modules`.
        self._started_s = time.time()
        self._first_mtimes_s: dict[str, float] = {}  # by file

    def load(self) -> Callable[..., Any]:
        """Import the function, or raise a ClickException. A failed import prints its traceback."""
        folder, module_name = self._locate()
        module = self._import(folder, module_name)
        defined_names = [
            name
            for name, each in vars(module).items()
            if callable(each) and getattr(each, "__module__", "") == module_name
        ]
        found: Any = module
        for part in self._name.split("."):
            found = getattr(found, part, None)
        if not callable(found):
            choices = ", ".join(defined_names) or "none"
            raise click.UsageError(f"{self._place} has no function {self._name}; it has {choices}")
        function: Callable[..., Any] = found
        return function

    def _import(self, folder: Path, module: str) -> ModuleType:
        top = module.partition(".")[0]
        if top in self._earlier_modules and Path(folder, f"{top}.py").exists():
            raise click.UsageError(
                f"Python has another module with the name {top}; rename {top}.py"
            )
        sys.path.insert(0, str(folder))
        try:
            return import_module(module)
        except Exception as failure:  # noqa: BLE001  # the code of the user can raise anything
            if _is_missing(module, failure):
                raise click.UsageError(
                    f"there is no module {module} in {folder} or in the installed packages"
                ) from None
            self._report_failed_import(failure)
            raise click.ClickException(f"the import of {self._place} has failed") from None

    def _locate(self) -> tuple[Path, str]:
        """Return the folder for `sys.path`, and the name of the module.

        A file in a package gets its full name, which its relative imports need.
        """
        is_path = self._place.endswith(".py") or Path(self._place).name != self._place
        if not is_path:
            return Path.cwd(), self._place
        file = Path(self._place.removesuffix(".py") + ".py").resolve()
        if not file.is_file():
            raise click.UsageError(f"there is no file {file}")
        above_package = (each for each in file.parents if not (each / "__init__.py").exists())
        folder = next(above_package, file.parent)
        return folder, ".".join(file.relative_to(folder).with_suffix("").parts)

    def _report_failed_import(self, failure: Exception) -> None:
        """Print the traceback without the frames that import the module, and watch its files."""
        report = traceback.TracebackException.from_exception(failure)
        report.stack[:] = [frame for frame in report.stack[1:] if "importlib" not in frame.filename]
        self._failed_files = {frame.filename for frame in report.stack}
        if isinstance(failure, SyntaxError) and failure.filename:
            self._failed_files.add(failure.filename)
        output.note("".join(report.format()).rstrip())

    def files(self) -> set[str]:
        """Return the files that the user's program has imported, without installed packages."""
        modules = [
            module
            for name, module in sys.modules.copy().items()
            if name not in self._earlier_modules
        ]
        # A lazy module would load itself if any other attribute than `__dict__` were read.
        files = {getattr(module, "__dict__", {}).get("__file__") for module in modules}
        files |= self._failed_files
        return {file for file in files if file and not file.startswith(_LIBRARY_FOLDERS)}

    async def wait_for_change(self) -> str:
        """Wait until a source file changes, and return that file."""
        while True:
            await asyncio.sleep(POLL_S)  # Python has no portable notification of changes
            for file in self.files():
                with suppress(OSError):  # an editor is replacing it
                    if self._has_changed(file):
                        return file

    def _has_changed(self, file: str) -> bool:
        mtime_s = Path(file).stat().st_mtime
        first_mtime_s = self._first_mtimes_s.setdefault(file, mtime_s)
        # The file may have changed before its first poll. A time in the future shows no change.
        is_written_since_start = self._started_s - _MTIME_LAG_S < mtime_s <= time.time()
        return mtime_s != first_mtime_s or is_written_since_start


def _is_missing(module: str, failure: Exception) -> bool:
    """Return whether the module or its package is missing, and not something that it imports."""
    return isinstance(failure, ModuleNotFoundError) and f"{module}.".startswith(f"{failure.name}.")
