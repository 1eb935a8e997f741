"""What a card demands of its callers, in one form for all versions of A2A.

Here, empty values have a meaning: `{"bearer": []}` demands a token, and `{}` permits calls without
credentials. The official SDKs remove empty values before they sign, so their signature may not
cover these demands.
"""

from typing import Any, Final, NamedTuple

# the last one is that of protocol 0.3
_FIELDS: Final = ("securityRequirements", "security_requirements", "security")


class Security(NamedTuple):
    """The security requirements of a card."""

    schemes: list[str]  # their names
    # None for the card, or the id of a skill; and its alternatives
    demands: list[tuple[object, object]]

    def follows_from(self, signed: Security) -> bool:
        """Whether the signed part leaves no choice.

        As an exception, the card may demand its only scheme, without scopes.
        """
        only_scheme: object = [{self.schemes[0]: []}] if len(self.schemes) == 1 else None
        with_choice = [
            (owner, alternatives)
            for owner, alternatives in self.demands
            if alternatives != only_scheme
        ]
        return self.schemes == signed.schemes and signed.demands in (self.demands, with_choice)


def security_of(card: dict[str, Any]) -> Security:
    """Return the security requirements of a card.

    A field that repeats another one in an older form counts once.
    """
    skills = card["skills"] if isinstance(card.get("skills"), list) else []
    owners = [
        (None, card),
        *((str(skill.get("id") or ""), skill) for skill in skills if isinstance(skill, dict)),
    ]
    demands: list[tuple[object, object]] = []
    for owner, fields in owners:
        lists = [alternatives_in(fields[name]) for name in _FIELDS if fields.get(name)]
        demands += [
            (owner, each) for number, each in enumerate(lists) if each not in lists[:number]
        ]
    maps = (card.get("securitySchemes"), card.get("security_schemes"))
    return Security(
        sorted(name for each in maps if isinstance(each, dict) for name in each), demands
    )


def alternatives_in(requirements: object) -> object:
    """A list of requirements in the form of protocol 0.3.

    Each has the scopes by the name of the scheme.
    """
    return (
        [_scopes_by_scheme(each) for each in requirements]
        if isinstance(requirements, list)
        else requirements
    )


def _scopes_by_scheme(requirement: object) -> object:
    if (
        isinstance(requirement, dict)
        and requirement.keys() == {"schemes"}
        and not isinstance(requirement["schemes"], list)
    ):
        requirement = requirement["schemes"] or {}
    if not isinstance(requirement, dict):
        return requirement
    return {
        name: (each.get("list") if isinstance(each, dict) else each) or []
        for name, each in requirement.items()
    }
