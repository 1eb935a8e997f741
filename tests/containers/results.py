"""The table of a run. Each row is written to a file at once, so that a run that is interrupted keeps its rows."""

from pathlib import Path
from typing import Final

PLANNED_S: Final = 1.0
KILLED_S: Final = 3.0
IDLE_S: Final = 30.0
IDLE_GOAL_PERCENT: Final = 10
HEADER: Final = (
    "| scenario | acknowledged | lost | longest wait: Python client | nats-py | goal | remark |",
    "| --- | --- | --- | --- | --- | --- | --- |",
)


class Results:
    def __init__(self, folder: Path) -> None:
        folder.mkdir(parents=True)
        self.folder = folder
        self.table = folder / "table.md"
        self.table.write_text("".join(f"{line}\n" for line in HEADER))

    def add(self, *cells: object) -> None:
        with self.table.open("a") as file:
            file.write(f"| {' | '.join(map(str, cells))} |\n")

    def remark(self, scenario: str, text: str, goal: str = "") -> None:
        self.add(scenario, "", "", "", "", goal, text)


def verdict(goal: str, *, is_met: bool) -> str:
    return f"below {goal}: {'met' if is_met else 'MISSED'}"
