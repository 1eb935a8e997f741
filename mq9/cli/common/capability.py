"""The options with which the broker chooses the recipient."""

from typing import TYPE_CHECKING, Annotated, NamedTuple

import click

from mq9.cli.common.parameters import option

if TYPE_CHECKING:
    from mq9.client.data.message import Capability


def share(text: str) -> float:
    """Parse a number from 0 to 1: `0.8` or `80%`."""
    word = str(text).strip()
    try:
        value = float(word.removesuffix("%")) / (100 if word.endswith("%") else 1)
    except ValueError:
        value = -1  # Other text gets the same error as a number out of range.
    if not 0 <= value <= 1:
        raise click.BadParameter(f"{text!r} is not a number from 0 to 1, such as 0.8 or 80%")
    return value


IsCapability = Annotated[
    bool, option(help="ADDRESS describes the work in words, and the broker chooses the agent.")
]
AgentTags = Annotated[
    tuple[str, ...], option(metavar="TAG", help="Only agents with this tag; can be repeated.")
]
Owner = Annotated[
    str | None, option(metavar="USER", help="Only agents that this user has registered.")
]
Verified = Annotated[bool, option(help="Only agents whose card has a trusted signature.")]
MinConfidence = Annotated[
    float | None,
    option(
        type=share, metavar="0..1", help="Confidence threshold; default: 0.5. 0: any similar agent."
    ),
]
WaitForOffline = Annotated[
    bool, option(help="Choose an offline agent if no equally fit one is online.")
]


class RoutingOptions(NamedTuple):
    """The options of a `Capability`."""

    tags: tuple[str, ...] = ()
    owner: str | None = None
    verified: bool = False
    min_confidence: float | None = None
    wait_for_offline: bool = False

    def capability(self, text: str) -> Capability:
        from mq9.client.data.message import Capability  # noqa: PLC0415  # --help does not need it

        return Capability(text, **self._asdict())

    def recipient(self, address: str, *, is_capability: bool) -> str:
        """Return the address, or with --capability the capability that it describes."""
        if is_capability:
            return self.capability(address)
        if self != RoutingOptions():
            raise click.UsageError(
                "--agent-tag, --owner, --verified, --min-confidence and --wait-for-offline need --capability"
            )
        return address
