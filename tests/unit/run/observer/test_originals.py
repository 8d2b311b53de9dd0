"""Which reads of a file server an observer attributes to its job."""

import pytest

from swarmcache.run.inotify import Inotify, heads_of
from swarmcache.run.observer.originals import Originals
from swarmcache.run.observer.sampling import OpenFile, Program
from swarmcache.run.observer.scout import Scout
from swarmcache.run.observer.surveyor import Surveyor


@pytest.mark.slow
def test_a_read_is_the_jobs_only_if_a_sample_or_a_command_line_has_it(tmp_path, monkeypatch):
    top = bytes(tmp_path)
    files = [tmp_path / name for name in ("sampled/a", "named/a", "other/a", "other/named")]
    for file in files:
        file.parent.mkdir(exist_ok=True)
        file.touch()
    monkeypatch.setattr(Scout, "server_mount_of", lambda _, path: path.startswith(top) and top)
    inotify = Inotify()
    scout = Scout(inotify, explores=True)
    originals = Originals(scout, Surveyor(scout, top, explores=True), set())

    words = [b"train", b"--data=named", b"other/named", b"other/unread"]
    scout.follow_program(Program(words, top, {"OTHER": f"{tmp_path}/other"}))
    scout.wait(60, for_guesses=True)
    for file in files:
        file.read_bytes()
    events = inotify.take_events()
    originals.note_events(events, heads_of(events))
    originals.note_sample(OpenFile(bytes(files[0]), is_written=False, sees_mounts=False))

    reads = originals.result((), 0)
    assert sum(directory.files for directory in reads.directories) == len(files)
    assert reads.attributed == [top + it for it in (b"/named", b"/other/named", b"/sampled/a")]
