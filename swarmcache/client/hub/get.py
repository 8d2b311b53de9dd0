"""``get`` for requests that contain ``hf://`` names."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from functools import partial

from swarmcache.base.units import rounded_size
from swarmcache.client.calls.names import is_hub_name
from swarmcache.client.calls.threads import TimedOut, call, stream
from swarmcache.client.files.exchanges import Answer, Progress, time_left_s
from swarmcache.client.hub.name import HubName, parse
from swarmcache.client.hub.resolver import Resolved, Resolver
from swarmcache.client.hub.variables import Variables
from swarmcache.errors import ReasonCode, SourceUnreadable

OnProgress = Callable[[Progress], None] | None
Get = Callable[[list[bytes], float | None, OnProgress], Iterable[Answer]]
Results = dict[int, Resolved | SourceUnreadable]  # by index in the request


def get_with_hub_names(
    get: Get, asked: list[bytes], timeout_s: float | None, on_progress: OnProgress
) -> Iterator[Answer]:
    """Call ``get`` with a path in place of each name. A name that has none is not ``usable``."""
    end_s = None if timeout_s is None else time.monotonic() + timeout_s

    def answers(indexes: Sequence[int], *, thorough: bool) -> Iterator[Answer]:
        names = {index: asked[index] for index in indexes if is_hub_name(asked[index])}
        results = _resolve(names, end_s, on_progress, thorough=thorough)
        paths = {index: asked[index] for index in indexes if index not in results}
        paths |= {i: os.fsencode(r.path) for i, r in results.items() if isinstance(r, Resolved)}
        order = sorted(paths)
        report = on_progress and partial(_report_as_asked, on_progress, asked, order)
        left_s = time_left_s(end_s, time.monotonic())
        found = iter(get([paths[index] for index in order], left_s, report))
        for index in indexes:
            if isinstance(result := results.get(index), SourceUnreadable):
                yield Answer(asked[index], asked[index], usable=False, reason=str(result))
                continue
            answer = next(found)
            if result is not None:
                if not thorough and _has_lost_files(result, answer, end_s):
                    (answer,) = answers([index], thorough=True)
                else:
                    answer.asked = os.fsdecode(asked[index])
                    answer.reason = "; ".join(filter(None, [result.warning, answer.reason]))
            yield answer

    return answers(range(len(asked)), thorough=False)


def resolve_one(
    asked: bytes, timeout_s: float | None = None, on_progress: OnProgress = None
) -> Resolved:
    """Resolve one name. Raises SourceUnreadable, whose message does not repeat the name."""
    end_s = None if timeout_s is None else time.monotonic() + timeout_s
    result = _resolve({0: asked}, end_s, on_progress, thorough=True)[0]
    if isinstance(result, SourceUnreadable):
        raise result
    return result


def _resolve(
    names: dict[int, bytes], end_s: float | None, on_progress: OnProgress, *, thorough: bool
) -> Results:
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

    left_s = time_left_s(end_s, time.monotonic())
    try:
        for some in stream(produce, [os.fsencode(variables.cache)], left_s, on_progress):
            results |= some
    except TimedOut as error:
        return dict.fromkeys(names, SourceUnreadable(str(error))) | results
    return results


def _has_lost_files(resolved: Resolved, answer: Answer, end_s: float | None) -> bool:
    """Whether a blob was deleted or cut short, as cleaners of scratch file systems do."""
    if answer.reason_code in (ReasonCode.TIMEOUT, ReasonCode.FILE_SERVER_HANGS):
        return False
    left_s = time_left_s(end_s, time.monotonic())
    try:
        return not call(lambda _: resolved.is_whole_at(answer.path), [os.fsencode(answer)], left_s)
    except TimedOut:
        return False


def _report_as_asked(
    on_progress: Callable[[Progress], None], asked: list[bytes], order: list[int], found: Progress
) -> None:
    progress = copy(found)
    lap, place = divmod(found.index, len(order))  # see ``Lane.renumbering``
    progress.index = lap * len(asked) + order[place]
    if not lap and is_hub_name(asked[order[place]]):
        progress.asked = os.fsdecode(asked[order[place]])
    on_progress(progress)


def _report_download(
    report: Callable[[Progress], None], index: int, asked: bytes, done_bytes: int, total_bytes: int
) -> None:
    """No byte has reached this node yet, so the download counts as a wait."""
    counts = ("from_peers_bytes", "from_file_server_bytes", "recovered_bytes", "peers")
    sizes = f"{rounded_size(done_bytes)} of {rounded_size(total_bytes)}"
    message = {"size_bytes": total_bytes, "waiting_for": f"the download from the Hub ({sizes})"}
    report(Progress(index, asked, dict.fromkeys(counts, 0) | message))
