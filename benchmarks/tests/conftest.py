"""These tests can run without those in tests/, whose conftest.py then is not loaded."""

from testbed import no_cloud

no_cloud.isolate()
