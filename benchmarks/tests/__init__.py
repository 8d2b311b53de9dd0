"""Unit tests of ``benchmarks.tools``. ``tests/cluster/test_benchmarks.py`` runs the commands."""
