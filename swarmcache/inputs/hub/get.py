"""``get`` for requests that contain ``hf://`` names."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from copy import copy
from functools import partial
from typing import TYPE_CHECKING

from swarmcache.engine.client.answers import Answer, Progress
from swarmcache.engine.client.directory_options import DirectoryOptions
from swarmcache.engine.client.names import is_hub_name
from swarmcache.engine.client.threads import TimedOut, call, deadline_s, stream, time_left_s
from swarmcache.errors import ReasonCode, SourceUnreadable
from swarmcache.inputs.hub.name import HubName, parse
from swarmcache.inputs.hub.resolver import Resolved, Resolver
from swarmcache.inputs.hub.variables import Variables
from swarmcache.values.units import rounded_size

if TYPE_CHECKING:
    from swarmcache.engine.client.answers import OnProgress
    from swarmcache.engine.client.request import Request, Stage

Results = dict[int, Resolved | SourceUnreadable]  # by index in the request


def get_with_hub_names(request: Request, stage: Stage, thorough: bool = False) -> Iterator[Answer]:
    """Run a stage with a path in place of each name. A name that has none is not ``usable``.

    ``thorough``: check each file in the Hub cache first. Otherwise only the copy is checked, and a
    name whose copy lacks files is requested again, thoroughly.
    """
    names = {index: asked for index, asked in enumerate(request.paths) if is_hub_name(asked)}
    results = _resolve(names, request.end_s, request.on_progress, thorough=thorough)
    paths = {i: os.fsencode(r.path) for i, r in results.items() if isinstance(r, Resolved)}
    options = request.options or DirectoryOptions()
    options.trusts_site_list = False  # files may just have been downloaded
    resolved = request.replace(
        options=options,
        paths=[paths.get(index, asked) for index, asked in enumerate(request.paths)],
        on_progress=request.on_progress and partial(_report_as_asked, request.on_progress, names),
        end_s=deadline_s(request.left_s()),  # the Hub may have used up the time of grace
    )

    failed = names.keys() - paths.keys()
    found = stage(resolved.part([i for i in range(len(request.paths)) if i not in failed]))
    for index, asked in enumerate(request.paths):
        if isinstance(result := results.get(index), SourceUnreadable):
            yield Answer(asked, asked, usable=False, reason=str(result))
            continue
        answer = next(found)
        if result and not thorough and _has_lost_files(result, answer, request.left_s()):
            (answer,) = get_with_hub_names(request.part([index]), stage, thorough=True)
        elif result:
            answer.asked = os.fsdecode(asked)
            answer.reason = "; ".join(filter(None, [result.warning, answer.reason]))
        yield answer


def resolve_one(
    asked: bytes, timeout_s: float | None = None, on_progress: OnProgress = None
) -> Resolved:
    """Resolve one name. Raises SourceUnreadable, whose message does not repeat the name."""
    end_s = deadline_s(timeout_s)
    result = _resolve({0: asked}, end_s, on_progress, thorough=True)[0]
    if isinstance(result, SourceUnreadable):
        raise result
    return result


def _resolve(
    names: dict[int, bytes], end_s: float | None, on_progress: OnProgress, *, thorough: bool
) -> Results:
    """Resolve names in a call's thread, together if they share a repository and revision."""
    results: Results = {}
    groups: dict[str, dict[int, HubName]] = {}
    for index, text in names.items():
        try:
            name = parse(text)
            groups.setdefault(name.key, {})[index] = name
        except SourceUnreadable as error:
            results[index] = error
    variables = Variables(os.environ)

    def produce(report: OnProgress) -> Iterator[Results]:
        for group in groups.values():
            first = next(iter(group))
            show = report and partial(_report_download, report, first, names[first])
            resolver = Resolver(list(group.values()), variables, end_s, show, thorough=thorough)
            yield dict(zip(group, resolver.resolve(), strict=True))

    left_s = time_left_s(end_s)
    try:
        for group_results in stream(produce, [os.fsencode(variables.cache)], left_s, on_progress):
            results |= group_results
    except TimedOut as error:
        return dict.fromkeys(names, SourceUnreadable(str(error))) | results
    return results


def _has_lost_files(resolved: Resolved, answer: Answer, left_s: float | None) -> bool:
    """Whether a blob was deleted or cut short, as cleaners of scratch file systems do."""
    if answer.reason_code in (ReasonCode.TIMEOUT, ReasonCode.FILE_SERVER_HANGS):
        return False
    try:
        return not call(lambda _: resolved.is_whole_at(answer.path), [os.fsencode(answer)], left_s)
    except TimedOut:
        return False


def _report_as_asked(
    report: Callable[[Progress], None], names: dict[int, bytes], progress: Progress
) -> None:
    """Report progress under the ``hf://`` name instead of the resolved path."""
    progress = copy(progress)
    progress.asked = os.fsdecode(names.get(progress.index, progress.asked))
    report(progress)


def _report_download(
    report: Callable[[Progress], None], index: int, asked: bytes, done_bytes: int, total_bytes: int
) -> None:
    """Report a download from the Hub as a wait, since no byte has reached this node yet."""
    sizes = f"{rounded_size(done_bytes)} of {rounded_size(total_bytes)}"
    waiting_for = f"the download from the Hub ({sizes})"
    report(Progress.blank(index, asked, size_bytes=total_bytes, waiting_for=waiting_for))
