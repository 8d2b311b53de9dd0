"""A small simulated cluster for one scripted situation."""

import math

from simulations.model.clients import Client, Clients
from simulations.model.cluster import Cluster
from simulations.model.processes import Processes
from simulations.model.settings import ClusterSettings
from simulations.model.writers import PIECE_BYTES, Writer
from swarmcache.chunks import FileVersion

MIB = 1 << 20
PATH = b"/export/corpus"


class Site:
    """A cluster with one file, checked after every event."""

    def __init__(
        self,
        nodes,
        size_bytes=5 * MIB,
        *,
        seed=1,
        slots_max=2,
        rate=20e6,
        chunk_size_bytes=MIB,
        **further,
    ):
        settings = ClusterSettings(
            nodes,
            seed,
            node_rate=rate,
            file_server_rate=rate,
            slots_max=slots_max,
            check_every=1,
            originals=True,
            chunk_size_bytes=chunk_size_bytes,
            piece_bytes=PIECE_BYTES,
            clock_spread_s=500.0,
            **further,
        )
        self.cluster = Cluster(settings)
        self.nodes = self.cluster.node_list
        self.clients = Clients(self.cluster)
        self.processes = Processes(self.cluster)
        self.version = self.cluster.file_server.current[PATH] = FileVersion(PATH, size_bytes, 0)
        self.cluster.connect_all()

    @property
    def read_bytes(self):
        return self.cluster.file_server.up.carried_bytes

    def get(self, *nodes, **options):
        for node in nodes:
            self.clients.want(Client(node, PATH, **options))

    def write(self, node, pieces, user="ada"):
        writer = Writer(node, pieces * PIECE_BYTES, user)
        self.cluster.writers.write(writer)
        return writer

    def has(self, *nodes):
        return all(self.version.version_id in node.disk.published() for node in nodes)

    def run_until(self, condition, within_s=30.0):
        end_s = self.cluster.engine.now_s + within_s
        while not condition():
            self.cluster.engine.step(end_s)

    def run_for(self, duration_s):
        engine = self.cluster.engine
        engine.at(engine.now_s + duration_s, lambda _: engine.stop(), None)
        engine.run(math.inf)

    def finish(self, within_s=30.0):
        self.run_until(lambda: not self.clients.waiting, within_s)
