"""Log lines on standard error: one line for each event, as text or as JSON.

All processes of mq9 use this format.
"""

import logging
import sys
import time
from typing import Final

import msgspec

from mq9.protocol.address import hide_owner_tokens
from mq9.protocol.task_references import hide_task_ids

log = logging.getLogger("mq9.logs")

_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"
_LEVELS: Final = (logging.ERROR, logging.WARNING, logging.INFO, logging.DEBUG)


class _TextFormatter(logging.Formatter):
    converter = staticmethod(time.gmtime)
    default_time_format = "%Y-%m-%dT%H:%M:%S"
    default_msec_format = "%s.%03dZ"

    def format(self, record: logging.LogRecord) -> str:
        return hide_task_ids(hide_owner_tokens(super().format(record)))


class _JsonFormatter(_TextFormatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": self.formatTime(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if record.exc_info:
            line["traceback"] = self.formatException(record.exc_info)
        return hide_task_ids(hide_owner_tokens(msgspec.json.encode(line).decode()))


def configure(level: str, kind: str) -> None:
    """Write everything from `level` on to standard error. `kind` is text or json."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter((_JsonFormatter if kind == "json" else _TextFormatter)(_FORMAT))
    logging.basicConfig(level=level.upper(), handlers=[handler], force=True)


def change_level(step: int) -> None:
    """Log more (1) or less (-1) from now on. A line reports the new level, whatever it is."""
    root = logging.getLogger()
    old = _LEVELS.index(root.level)
    new = _LEVELS[min(max(old + step, 0), len(_LEVELS) - 1)]
    root.setLevel(new)
    log.log(max(new, logging.INFO), "the log level is now %s", logging.getLevelName(new).lower())
