"""Finds the *plain* nodes, which do not encrypt, for ``status`` and ``doctor``.

The tracker lists those that contact it. This node knows of others from their gossip, and from what
the tracker said before it went down.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from swarmcache.engine.terminal.output import duration_text

# A running tracker lists the nodes that it rejects, so old gossip would only name daemons that have
# been stopped. Recent gossip also finds those that cannot reach it.
RECENT_S = 30.0


def refused_plain_nodes(node: Mapping[str, Any], cluster: Mapping[str, Any] | None) -> list[str]:
    """The addresses of the refused plain nodes that the tracker does not list.

    ``node`` and ``cluster`` are the daemon's and the tracker's status. An address is followed by
    the age of its last gossip, if there was any.
    """
    cluster = cluster or {}
    ages_s = (node.get("gossip") or {}).get("plain_nodes", {})
    if not node.get("tracker_connected"):
        addresses = {*ages_s, *node.get("rejected_nodes", [])}
    elif cluster.get("encryption") == "require":
        addresses = {address for address, age_s in ages_s.items() if age_s < RECENT_S}
    else:
        return []  # that tracker accepts plain nodes, and lists them as connected
    known = {each["node"] for key in ("nodes", "turned_away") for each in cluster.get(key, [])}
    return [
        f"{each} (heard {duration_text(ages_s[each])} ago)" if each in ages_s else each
        for each in sorted(addresses - known)
    ]
