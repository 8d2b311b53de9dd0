"""The three kinds of data, and the units of their figures."""

from __future__ import annotations

from dataclasses import dataclass, replace

from benchmarks.tools.datasets import IMAGE_BYTES
from testbed.paced_bucket import Objects

MB, GB = 10**6, 10**9
TINY_COUNT_MAX, TINY_SIZE_MAX_BYTES = 200, 40 * MB


@dataclass(frozen=True, slots=True)
class Data:
    """Objects whose figures are per GB, or per object if they are small."""

    objects: Objects

    @property
    def is_small(self) -> bool:
        return self.objects.object_bytes < MB

    @property
    def label(self) -> str:
        count = f"{self.objects.count:,} objects" if self.objects.is_prefix else "1 object"
        return f"{count} of {self.objects.object_bytes / MB:,g} MB"

    @property
    def amount(self) -> float:
        """The objects, or their GB."""
        return self.objects.count if self.is_small else self.objects.size_bytes / GB

    @property
    def rate_unit(self) -> str:
        return "objects/s" if self.is_small else "GB/s"

    @property
    def cost_unit(self) -> str:
        return "ms/object" if self.is_small else "s/GB"

    def cost(self, time_s: float) -> float:
        """A time for all objects, in ``cost_unit``."""
        return time_s / self.amount * (1000 if self.is_small else 1)

    def tiny(self) -> Data:
        """The same kind of data, for a smoke test."""
        object_bytes = min(self.objects.object_bytes, TINY_SIZE_MAX_BYTES)
        count = min(self.objects.count, TINY_COUNT_MAX, TINY_SIZE_MAX_BYTES // object_bytes)
        return Data(replace(self.objects, count=count, object_bytes=object_bytes))


ONE_OBJECT = Data(Objects("model", 1, 4 * GB))
SHARDS = Data(Objects("shards", 500, 4 * MB))
SMALL_OBJECTS = Data(Objects("images", 3000, IMAGE_BYTES))
