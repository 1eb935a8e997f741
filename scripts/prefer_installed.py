"""Lets the installed package win over a folder named `mq9`, such as the clone itself.

Python takes such a folder beside a program for an empty namespace package, before it asks the
finder of an editable installation. Putting the clone on `sys.path` would prevent that, but its
`tests` and `scripts` would then hide the folders of that name in the user's project.

scripts/venv copies this module into the environment, with a `.pth` file that calls `install`.
"""

import sys
from importlib.machinery import ModuleSpec


class _Finder:
    """It has no base class, because `importlib.abc` would delay each start of Python."""

    @classmethod
    def find_spec(
        cls, name: str, _path: object = None, _target: object = None, /
    ) -> ModuleSpec | None:
        """Return the first `mq9` that is no namespace package."""
        if name != "mq9":
            return None
        for finder in sys.meta_path[sys.meta_path.index(cls) + 1 :]:
            spec = finder.find_spec(name, None)
            if spec is not None and spec.origin is not None:
                return spec
        return None


def install() -> None:
    """Add the finder. Python can read a `.pth` file twice."""
    if _Finder not in sys.meta_path:
        sys.meta_path.insert(0, _Finder)
