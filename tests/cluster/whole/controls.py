"""Past faults of the product, which the simulation must find when their fixes are reverted.

A control changes the source of a module while it is imported, and only in the helper process.
"""

import sys
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from pathlib import Path
from typing import Any, Final, NamedTuple


class Control(NamedTuple):
    """A fault: the lines that prevent it in a file, and what replaces them."""

    path: str
    fixed: str
    faulty: str
    seed: int  # that finds it
    symptom: str  # a part of the failure

    def source(self) -> str:
        """Return the text of the file with the fault."""
        text = (Path(__file__).parents[3] / self.path).read_text()
        assert text.count(self.fixed) == 1, f"{self.path} has changed: update its control"
        return text.replace(self.fixed, self.faulty)


CONTROLS: Final = {
    # This one was never in the product. It shows that the checks notice a lost message.
    "early_confirmation": Control(
        "broker_node/cluster/replication/leader.py",
        "        for replica in self._members:\n            if replica.match_offset <= self.committed:",
        "        for replica in ():\n            if replica.match_offset <= self.committed:",
        seed=3,
        symptom="no order explains",
    ),
    # A broker whose disk hung kept its shards, if it committed on a thread (a1853639e).
    "hung_disk": Control(
        "meta_service/duties.py",
        "for broker in self._planner.hung_leaders:",
        "for broker in ():",
        seed=1148,
        symptom="no send was confirmed",
    ),
    # For a moment after a meta election, `mq9 cluster transfer` imposed the change (d65f7084f).
    "imposed_transfer": Control(
        "meta_service/duties.py",
        "self._planner.balancer.expect(self._cache.view.brokers, self._clock.monotonic_s())",
        "pass",
        seed=79,
        symptom="a transfer has ended a lease",
    ),
    # A broker kept watching a meta node that had lost the other members (be3ef2b95).
    "stale_watch": Control(
        "broker_node/cluster/membership/broker_session.py",
        "delta.rev == previous_rev and self.rev < self._announced_rev",
        "False",
        seed=185,
        symptom="no send was confirmed",
    ),
    # A read or a refusal showed a change that the next leader undid (f8b17cbe5).
    "uncommitted_read": Control(
        "broker_node/cluster/replication/shard_commit.py",
        "return not (is_staging or self._leader.pending or self.is_ended)",
        "return True",
        seed=156,
        symptom="no order explains",
    ),
    # A broker repeated a change after a failover, and it ran twice (f8b17cbe5).
    "repeated_change": Control(
        "broker_node/cluster/routing/mailbox_router.py",
        "    identify(request)",
        "    pass",
        seed=36,
        symptom="no order explains",
    ),
    # A search showed a card that a failover could undo (25b6656a6).
    "uncommitted_card": Control(
        "broker_node/cluster/discovery/responder.py",
        "self._registry.when_committed(request.names, on_committed)",
        "on_committed(None)",
        seed=174,
        symptom="no order explains",
    ),
    # A list of mailboxes showed a removal that a failover could undo (c9617ad42).
    "uncommitted_list": Control(
        "broker_node/cluster/routing/public_directory.py",
        "commits.add(partition.durable.commit)",
        "pass",
        seed=450,
        symptom="no order explains",
    ),
}


def install(name: str) -> None:
    """Give the product this fault. It must not be imported yet."""
    control = CONTROLS[name]

    class Loader(SourceFileLoader):
        def get_code(self, fullname: str) -> Any:
            return compile(control.source(), self.path, "exec")

    class Finder(MetaPathFinder):
        def find_spec(self, fullname: str, path: Any, target: Any = None) -> ModuleSpec | None:
            if f"{fullname.replace('.', '/')}.py" != control.path:
                return None
            spec = PathFinder.find_spec(fullname, path)
            assert spec is not None
            spec.loader = Loader(fullname, str(spec.origin))
            return spec

    sys.meta_path.insert(0, Finder())
