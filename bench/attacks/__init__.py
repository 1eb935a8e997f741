"""The attacks of all modules in this folder, by name."""

from importlib import import_module
from pkgutil import iter_modules
from typing import Final

from bench.attacks.target import Attack, no_attack

ATTACKS: Final[dict[str, Attack]] = {"no attack": no_attack}
for _module in iter_modules(__path__):
    if _module.name not in {"__main__", "runner", "target"}:
        ATTACKS.update(import_module(f"{__name__}.{_module.name}").ATTACKS)
