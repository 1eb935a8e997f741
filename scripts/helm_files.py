"""Copies the alerts and the dashboard from deploy/ into the Helm chart, which can read only its own files.

`make docs` runs this module. A test in tests/deploy detects outdated copies.
"""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[1]
COPIES: Final = {
    ROOT / "deploy" / name: ROOT / "helm" / "mq9" / "files" / name
    for name in ("alerts.yml", "grafana-dashboard.json")
}


def main() -> None:
    """Update the copies."""
    for source, copy in COPIES.items():
        copy.write_bytes(source.read_bytes())


if __name__ == "__main__":
    main()
