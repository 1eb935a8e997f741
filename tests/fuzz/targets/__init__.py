"""Fuzz targets. Each module has valid inputs in `SEEDS`, and `check(data)`, which raises an exception if it finds a bug."""

from pkgutil import iter_modules

NAMES = [module.name for module in iter_modules(__path__)]
