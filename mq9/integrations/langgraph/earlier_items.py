"""Lets a task's checkpoints refer to the items of its conversation, and not store them again.

No IO.

A reference stands for adjacent items of one list:

    {"of": LIST, "first": [index, id], "last": [index, id], "is_whole"}

A later run can have fewer items, because their owner has deleted some. The reference then stands
for the remaining ones.
"""

from collections.abc import Sequence
from typing import Any

_CHARS_MIN = 80  # a shorter item can be equal to an earlier one by chance


class EarlierItems:
    """An index of the conversation's earlier items, as encoded text, for use in checkpoints."""

    def __init__(self) -> None:
        self._lists: dict[str, list[str]] = {}
        self._ids: dict[str, list[str]] = {}
        self._places: dict[str, tuple[str, int]] = {}

    def __bool__(self) -> bool:
        return bool(self._lists)

    def add(self, name: str, item_id: str, item: str) -> None:
        """Append an encoded item to the list `name`.

        `item_id` must stay the same if another version of a library encodes the item.
        """
        items = self._lists.setdefault(name, [])
        if len(item) >= _CHARS_MIN:
            self._places.setdefault(item, (name, len(items)))
        items.append(item)
        self._ids.setdefault(name, []).append(item_id)

    def shortened(self, items: list[str]) -> list[Any]:
        if self._places.keys().isdisjoint(items):
            return items
        short: list[Any] = []
        name, index = "", 0  # of the item that would extend the last reference
        for item in items:
            if name and self._lists[name][index : index + 1] == [item]:
                short[-1]["last"] = [index, self._ids[name][index]]
            else:
                name, index = self._places.get(item, ("", 0))
                end = [index, self._ids[name][index]] if name else None
                short.append({"of": name, "first": end, "last": end} if name else item)
            index += 1
            if name:
                short[-1]["is_whole"] = short[-1]["first"][0] == 0 and index == len(
                    self._lists[name]
                )
        return short

    def expanded(self, short: Sequence[Any]) -> list[str]:
        return [
            item
            for each in short
            for item in ([each] if isinstance(each, str) else self._items_of(each))
        ]

    def _items_of(self, reference: dict[str, Any]) -> list[str]:
        ids = self._ids.get(reference["of"], [])
        first, last = _index_in(ids, *reference["first"]), _index_in(ids, *reference["last"])
        if first is None and last is None and not reference["is_whole"]:
            return []
        return self._lists.get(reference["of"], [])[first : None if last is None else last + 1]


def _index_in(ids: list[str], old_index: int, item_id: str) -> int | None:
    return next(
        (index for index in reversed(range(min(old_index + 1, len(ids)))) if ids[index] == item_id),
        None,
    )
