"""The sections of docs/run/, and a way to run their commands as they are written."""

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from tests.aged.cluster import AgedCluster
from tests.docs.code_blocks import BLOCK, Example, check_output
from tests.support.releases import ROOT

_ADDRESS: Final = "nats://127.0.0.1:4222"


@dataclass
class Section:
    """The text from one heading to the next."""

    page: str
    text: str = ""
    _taken: set[str] = field(default_factory=set)

    def _console_lines(self) -> list[str]:
        blocks = (each["text"] for each in BLOCK.finditer(self.text) if each["kind"] == "console")
        lines = "".join(blocks).replace("\\\n", " ").splitlines()
        return [" ".join(line.partition(" # ")[0].split()) for line in lines]

    def command(self, start: str, places: Mapping[str, object] | None = None) -> str:
        """Return the command that begins so, with the test's names for those of the example."""
        inline = (" ".join(each.split()) for each in BLOCK.sub("", self.text).split("`")[1::2])
        line = next(
            (each for each in (*self._console_lines(), *inline) if each.startswith(start)), ""
        )
        assert line, f"the section has no command `{start}`"
        self._taken.add(line)
        for example, real in (places or {}).items():
            assert example in line, f"`{line}` has no `{example}`"
            line = line.replace(example, str(real))
        return line

    def omitted_commands(self) -> list[str]:
        """Return the mq9 commands in `console` blocks that no procedure has taken."""
        lines = self._console_lines()
        return [each for each in lines if re.search(r"\bmq9 ", each) and each not in self._taken]

    def run_examples(self, cluster: AgedCluster) -> None:
        """Run the `sh` and `python` blocks in a folder of the page, and compare their output."""
        printed = ""
        for block in BLOCK.finditer(self.text):
            kind, text = block["kind"], block["text"].replace(_ADDRESS, cluster.urls[0])
            if kind == "text":
                check_output(Example(kind, "", 0, text), printed)
            elif kind in ("sh", "python"):
                script = text if kind == "sh" else f"python -c {shlex.quote(text)}"
                printed = cluster.shell(f"mkdir -p {self.page}; cd {self.page}\n{script}")


def sections() -> dict[str, Section]:
    """Return each section by `page: heading`. The introduction has only the name of its page."""
    found: dict[str, Section] = {}
    for path in sorted((ROOT / "docs/run").glob("*.md")):
        section = found[path.stem] = Section(path.stem)
        for line in path.read_text().splitlines(keepends=True):
            if line.startswith("##"):
                section = found[f"{path.stem}: {line.strip('#').strip()}"] = Section(path.stem)
            section.text += line
    return found
