"""Chooses the network of a job's swarm. Pure logic.

The node that runs the tracker ranks its interfaces and listens on each. In the ``Trial``, the other
nodes connect to all of those addresses.

Invariant: a swarm leaves the network of the host name only for one that no node has failed on.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from msgspec import Struct

# Their addresses must fit on one line of srun.
OFFERS_MAX = 12
# For drivers that report no speed. The prefixes are those of InfiniBand and Slingshot.
_FABRICS, _FABRIC_MBIT, _UNKNOWN_MBIT = ("ib", "hsn"), 100_000, 10_000


class Interface(Struct, frozen=True):
    """A network interface of a node.

    ``speed_mbit``: None if unknown; 0 without hardware, as for a bridge of containers.
    """

    name: str
    address: str
    speed_mbit: int | None = None


def ranked(
    default: Interface, interfaces: Iterable[Interface], setting: str | None = None, nccl: str = ""
) -> list[Interface]:
    """The interfaces to try, best first. ``default`` is always among them, and wins a tie.

    ``setting``: ``run.interface``. ``nccl``: the value of NCCL_SOCKET_IFNAME.
    """

    def drawbacks(each: Interface) -> tuple[int, ...]:
        return (each.name != setting, not _nccl_uses(each.name, nccl), -_assumed_mbit(each))

    best = sorted(dict.fromkeys([default, *interfaces]), key=drawbacks)[:OFFERS_MAX]
    return best if default in best else [*best[:-1], default]


def _assumed_mbit(interface: Interface) -> int:
    if interface.name.startswith(_FABRICS):
        return interface.speed_mbit or _FABRIC_MBIT
    return _UNKNOWN_MBIT if interface.speed_mbit is None else interface.speed_mbit


def _nccl_uses(name: str, value: str) -> bool:
    """Whether this value of NCCL_SOCKET_IFNAME selects an interface.

    The value lists prefixes. A leading "^" negates it, and then "=" asks for whole names.
    """
    listed = value.removeprefix("^")
    words = tuple(filter(None, listed.removeprefix("=").split(",")))
    matches = name in words if listed.startswith("=") else name.startswith(words)
    return matches != value.startswith("^")


class Trial(Struct, frozen=True):
    """The tracker's ``offers``, best first. ``default`` is the one at its host name."""

    offers: Sequence[str]
    default: str
    ends_s: float

    def winner(self, results: Collection[dict[str, bool]], now_s: float) -> str | None:
        """The tracker's address for all nodes, or None while the trial is undecided.

        ``results`` has, for each live node, whether it has reached each offer that it has tried.
        """
        viable = [offer for offer in self.offers if all(node.get(offer, True) for node in results)]
        if viable in ([], [self.default]):
            return self.default
        if all(viable[0] in node for node in results):
            return viable[0]
        if now_s < self.ends_s:
            return None
        # A node that comes later is most likely to have the network of the host names.
        return self.default if self.default in viable else viable[0]
