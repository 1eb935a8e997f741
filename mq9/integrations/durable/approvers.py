"""The option `approvers` of the adapters: who may answer which question. No IO."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from mq9 import TaskFailed
from mq9.adapters import checked_approvers

ApproversOption = Sequence[str] | Mapping[str, Sequence[str]]


class Approvers:
    """One list for all questions of an agent, or a list for each tool or node.

    A subagent gets the `outer` ones where it has none. Raises INVALID_REQUEST.
    """

    def __init__(self, option: ApproversOption | None, outer: Approvers | None = None) -> None:
        lists = option if isinstance(option, Mapping) else {}
        self._by_name = {name: checked_approvers(each) for name, each in lists.items()}
        is_one_list = not (option is None or isinstance(option, Mapping))
        self._for_all = checked_approvers(option or ()) if is_one_list else None
        self._outer = outer

    def of(self, names: Collection[str]) -> list[str] | None:
        """Return who may answer a question about all these tools and nodes, or None for anybody.

        Raises TaskFailed if their lists have nobody in common.
        """
        lists = [self._by_name[name] for name in sorted(names) if name in self._by_name]
        if not lists:
            return self._for_all or (self._outer.of(names) if self._outer else None)
        if common := _common(lists):
            return common
        raise TaskFailed(
            f"one question concerns {', '.join(sorted(names))}, whose approvers have nobody in "
            "common: ask for each call separately"
        )


def _common(lists: Iterable[list[str]]) -> list[str]:
    first, *others = lists
    return [name for name in first if all(name in each for each in others)]
