"""Past faults of the product, which the simulation must find when their fixes are reverted.

A control changes the source of a module while it is imported, and only in the helper process.
"""

from __future__ import annotations

import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any, Final, NamedTuple


class Control(NamedTuple):
    """A fault: the lines that prevent it in a file, and what replaces them."""

    path: str
    fixed: str
    faulty: str
    seed: int  # that finds it
    symptom: str  # a part of the failure

    def source(self) -> str:
        """Return the text of the file with the fault."""
        text = (Path(__file__).parents[3] / self.path).read_text()
        assert text.count(self.fixed) == 1, f"{self.path} has changed: update its control"
        return text.replace(self.fixed, self.faulty)


CONTROLS: Final[dict[str, Control]] = {}


def install(name: str) -> None:
    """Give the product this fault. It must not be imported yet."""
    control = CONTROLS[name]

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> Any:
            return compile(control.source(), self.path, "exec")

    class Finder(MetaPathFinder):
        def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
            if f"{fullname.replace('.', '/')}.py" != control.path:
                return None
            spec = PathFinder.find_spec(fullname, path)
            assert spec is not None
            spec.loader = Loader(fullname, str(spec.origin))
            return spec

    sys.meta_path.insert(0, Finder())
