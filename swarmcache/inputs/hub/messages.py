"""What the user is told when the Hub cannot deliver."""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub.name import HubName
from swarmcache.inputs.hub.tasks import Cause, Outcome

NAMED_MAX = 3  # of the missing files
_LOG_IN = 'run "hf auth login" or set HF_TOKEN'


def failure(outcome: Outcome, name: HubName, cache: str) -> SourceUnreadable:
    """The error for a failed task, with a remedy if one is known."""
    detail, remedy = outcome.detail, ""
    match outcome.cause:
        case Cause.GATED:
            problem = f"the {name.kind} is gated"
            remedy = f"accept its terms on its page at the Hub, then {_LOG_IN}"
        case Cause.NO_REPOSITORY:
            problem = f"the Hub has no {name.kind} {name.repository}, or it is private"
            remedy = f"check the name, or {_LOG_IN}"
            if name.kind == "model":
                remedy += "; the name of a dataset starts with hf://datasets/"
        case Cause.NO_REVISION:
            problem = f"the {name.kind} has no branch, tag or commit {name.revision!r}"
        case Cause.BAD_TOKEN:
            problem, remedy = "the Hub rejects your token", f"{_LOG_IN} with a valid one"
        case Cause.RATE_LIMITED:
            problem = "the Hub's rate limit is reached"
            when = f"in {outcome.wait_s} s" if outcome.wait_s else "in a few minutes"
            remedy = f"try again {when}; the limit is higher if you {_LOG_IN}"
        case Cause.UNREACHABLE:
            problem, remedy = f"the Hub cannot be reached ({detail})", download_elsewhere(name)
        case Cause.REFUSED:
            problem, remedy = f"the Hub refuses the request ({detail})", "check your token's rights"
        case Cause.CANNOT_WRITE:
            problem = f"cannot write to the Hub cache {cache} ({detail})"
            remedy = "set HF_HOME to a shared directory with enough space"
        case _:
            problem = f"the download failed ({detail})"
            remedy = f"run {_download_command(name)} to see why"
    return SourceUnreadable(problem, remedy=remedy)


def download_elsewhere(name: HubName) -> str:
    return f"run {_download_command(name)} on a node with internet access"


def lacking(missing: Sequence[str]) -> str:
    """List the first missing files, and count the others."""
    more = f" and {len(missing) - NAMED_MAX} more" if missing[NAMED_MAX:] else ""
    return ", ".join(missing[:NAMED_MAX]) + more


def _download_command(name: HubName) -> str:
    words = ["hf", "download", name.repository]
    words += ["--repo-type", name.kind] if name.kind != "model" else []
    words += ["--revision", name.revision] if name.revision != "main" else []
    top = f"{name.path}/" if name.path else ""
    for glob in name.include:
        words += ["--include", top + glob]
    if name.path and not name.include:
        words += ["--include", f"{name.path}*"]
    for glob in name.exclude:
        words += ["--exclude", top + glob]
    return f'"{shlex.join(words)}"'
