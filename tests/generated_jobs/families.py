"""The two families of generated jobs. The sign of a seed says to which one its job belongs."""

from tests.generated_jobs import comparison, generator
from tests.generated_jobs.staging import comparison as staging_comparison
from tests.generated_jobs.staging import generator as staging_generator


def is_staging(seed):
    return seed < 0


def generate(seed):
    return staging_generator.generate(-seed) if is_staging(seed) else generator.generate(seed)


def comparison_for(seed):
    """The function that runs the job of a seed, or a part of that job, on a node."""
    return staging_comparison.compare if is_staging(seed) else comparison.compare
