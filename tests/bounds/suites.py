"""The tests that run with tiny bounds, and the bounds that each suite keeps at their usual size."""

from typing import Final, NamedTuple


class Suite(NamedTuple):
    """One run of pytest."""

    name: str
    tests: tuple[str, ...]
    kept: str = ""  # See KEPT_VARIABLE in mq9/common/config/bounds.py.
    without: tuple[str, ...] = ()
    marks: str = "not (long or bench or heavy or containers)"
    keywords: str = ""


def _files(folder: str, names: str) -> tuple[str, ...]:
    return tuple(f"{folder}/test_{name}.py" for name in names.split())


# These readers continue to the end, so they work with all bounds tiny.
READERS: Final = Suite("readers", _files("tests/bounds", "readers protocols"))

# The models and the tests of the protocols predict each single reply.
MODELS: Final = Suite(
    "models",
    (
        *_files("tests/mailbox", "model"),
        *_files("tests/mailbox/archive", "archive_model"),
        *_files("tests/mailbox/reading", "attempt_model fair_model filter_model"),
        *_files("tests/mailbox/tasks", "task_model wait_model task_groups"),
        *_files("tests/cluster", "conformance_model discovery_model task_model simulation"),
        *_files("tests/features/federation", "simulation"),
        *_files("tests/features/webhooks", "model limits_model"),
        *_files("tests/protocols/jetstream", "streams_model consumer_model"),
    ),
    kept="reply",
)
PROTOCOLS: Final = Suite(
    "protocols",
    (
        *_files("tests/protocols/jetstream", "streams consumers kv objects snapshots"),
        *_files("tests/protocols/kafka", "offsets groups streams"),
        *_files("tests/protocols/mqtt", "retained sessions feeds"),
        *_files("tests/protocols/amqp", "consumers"),
        *_files("tests/protocols/amqp/routing", "exchanges queues"),
        *_files("tests/protocols/http", "search steps"),
        *_files("tests/v1", "directory"),
    ),
    kept="reply",
    marks="not (slow or long)",  # The slow ones cross the usual bounds.
)

# The clients follow each cursor, but the tests predict single FETCH replies and counts.
CONFORMANCE: Final = Suite(
    "conformance",
    ("sdk/conformance",),
    kept=r"reply\.(fetch|unacked|group_lag|task_group)",
    without=(
        "sdk/conformance/test_steps.py::test_sealed_task",  # It reads one page without a client.
        # These two check the usual sizes of the client's batches.
        "sdk/conformance/test_defaults.py::test_defaults",
        "sdk/conformance/test_scripted_callers.py::test_submit_many",
        *_files("sdk/conformance", "dist documents"),  # They build packages and examples.
    ),
)

ALL: Final = (READERS, MODELS, PROTOCOLS, CONFORMANCE)

SAMPLE_SEED: Final = 1
SAMPLE: Final = (
    READERS._replace(keywords="[server] or [cluster-tenant]"),
    MODELS._replace(
        tests=(
            *_files("tests/mailbox", "model"),
            *_files("tests/mailbox/reading", "attempt_model fair_model filter_model"),
            *_files("tests/mailbox/tasks", "task_model"),
            *_files("tests/protocols/jetstream", "streams_model consumer_model"),
        ),
        marks="not (slow or long)",
    ),
    CONFORMANCE._replace(
        tests=_files("sdk/conformance", "subtasks task_groups task_search watching"),
        keywords="[python",
    ),
)
