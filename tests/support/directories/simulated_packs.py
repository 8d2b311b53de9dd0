"""A directory of packs in a small simulated cluster."""

from simulations.model.directories import DirectoryJob
from simulations.model.source_directory import FILES_PER_PACK, SourceDirectory
from swarmcache.engine.logic.groups import PackGroup
from tests.support.engine.daemon.simulated_site import MIB, Site

PACKS = 12
PACK_BYTES = MIB


class Directory(Site):
    """A cluster with one directory, whose packs have two parts each."""

    def __init__(self, nodes, **options):
        super().__init__(nodes, **options)
        self.model = self.cluster.directories
        self.model.source = SourceDirectory.of_equal_packs(PACKS, PACK_BYTES // FILES_PER_PACK)
        self.run_for(0.1)

    def get(self, *nodes):
        for node in nodes:
            self.model.begin_at(self.cluster.engine.now_s, DirectoryJob(node, scan_s=0.001))

    def finish(self, *nodes):
        self.get(*nodes)
        self.run_until(lambda: not self.model.pending, 60.0)
        assert not self.model.failures

    def change_pack(self, index):
        source = self.model.source
        source.change(source.names[index * FILES_PER_PACK], self.cluster.engine.now_s)
        self.run_for(0.01)

    @property
    def packs_read(self):
        return self.read_bytes / PACK_BYTES

    @property
    def torrents(self):
        """The number of packs in each torrent so far."""
        versions = map(self.cluster.versions.get, self.model.builds.packs)
        return sorted(
            len(version.members) if isinstance(version, PackGroup) else 1 for version in versions
        )
