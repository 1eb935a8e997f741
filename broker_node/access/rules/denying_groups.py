"""Whether the membership in a group can take rights away. Then a user's groups must be known."""

from collections.abc import Iterator

from broker_node.access.rules.policy import Policy
from broker_node.access.rules.principal import word_for


def denying_line(policy: Policy) -> str:
    """Return the start of a line that restricts the members of a group; empty if none does."""
    return next(_denying_lines(policy), "")


def _denying_lines(policy: Policy) -> Iterator[str]:
    for grantee, grants in policy.grants.by_grantee.items():
        if grantee.startswith("group:"):
            yield from (grant.text for grant in grants if grant.is_never)
    # Outside its tenant, a user gets the grants of `anyone`, and may use owner tokens.
    yield from (f"tenant {name}" for name in sorted(policy.tenants))
    yield from (f"limit {word_for(group)}" for group in policy.quotas.limited_groups)
