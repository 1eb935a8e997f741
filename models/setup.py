"""Adds the files of the model to the package when pip builds it."""

import sys
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

# an isolated build does not import from the folder of this file
sys.path.insert(0, str(Path(__file__).parent))
from build_model import build


class BuildWithModel(build_py):
    """Builds the Python files, then the model."""

    def run(self) -> None:
        super().run()
        build(Path(self.build_lib) / "mq9_models")


setup(cmdclass={"build_py": BuildWithModel})
