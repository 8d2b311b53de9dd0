"""What one user's copies on one node may contain. ``history.py`` states the rules."""

from tests.support.right_bytes.source import ORIGINAL, is_within, read_below


def check_answer(source, found, name, began):
    """Rule 1, for what was ``found`` in the copy of ``name`` from a call since a tick."""
    linked = [each for each, content in found.items() if content == ORIGINAL]
    names = {each for each in (*found, *source.states[began]) if is_within(each, name)}
    for each in sorted(names):
        if not any(is_within(each, link) for link in linked):
            _require_since(source, each, found.get(each), began)


def _require_since(source, name, content, since):
    tick = source.first_tick_with(name, content, since)
    assert tick is not None, (
        f"{name} is {content or 'missing'}, which the source has not had since tick {since}."
        f" It had {source.history_of(name)}"
    )
    return tick


class Copies:
    """The files below ``top``, which is where the copy of the source's top would be."""

    def __init__(self, source, top):
        self._source, self.top = source, top
        self._oldest = {}  # the oldest tick that a name, and all below it, may show
        self._removed = set()

    def read(self, name=""):
        return read_below(self.top, name, self._source.top)

    def note_request(self):
        self._removed.clear()

    def note_current(self, name, tick):
        """A request has brought a name up to this tick, or to a later one."""
        self._oldest[name] = max(tick, self._oldest.get(name, 0))

    def note_removed(self, name):
        self._removed.add(name)

    def check(self):
        """Rules 2 and 3."""
        for name, content in self.read().items():
            is_removed = any(is_within(name, each) for each in self._removed)
            assert not is_removed, f"{name} is there after rm, as {content}"

            if content != ORIGINAL:
                ticks = [tick for each, tick in self._oldest.items() if is_within(name, each)]
                since = max(ticks, default=0)
                self.note_current(name, _require_since(self._source, name, content, since))
