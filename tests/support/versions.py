"""The file version that a daemon derives for a source."""

from contextlib import closing
from pathlib import Path

from swarmcache.chunks import FileVersion
from swarmcache.engine.config import load
from swarmcache.engine.daemon.sources.examiner import SourceExaminer


def shared_version(path: Path, file_server: str) -> FileVersion:
    """For a daemon whose settings put ``path`` on this file server."""
    config = load({f"file_servers.{file_server}.paths": [str(path.parent)]}, {}, Path("/dev/null"))
    with closing(SourceExaminer(config)) as examiner, path.open("rb") as file:
        return examiner.examine(file.fileno()).version
