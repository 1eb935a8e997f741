"""The command of the interpreter of each language."""

import sys
from pathlib import Path
from typing import Final

from sdk.conformance.sdks import driver_command

PYTHON_INTERPRETER: Final = str(Path(__file__).with_name("interpreter.py"))


def interpreter_command(language: str) -> list[str]:
    """Build the client if necessary. Skips a test if the tools of the language are missing."""
    if language == "python":
        return [sys.executable, PYTHON_INTERPRETER]
    if language in ("go", "csharp"):
        return [*driver_command(language), "interpreter"]
    if language == "java":
        return [*driver_command("java")[:-1], "mq9.Interpreter"]
    if language == "rust":
        *shell, script = driver_command("rust")
        return [*shell, f'{script} interpret "$@"', "sh"]
    return ["node", str(Path(driver_command("js")[-1]).with_name("interpreter.js"))]
