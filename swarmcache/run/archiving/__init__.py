"""Builds the code archive, which ``code_archive.py`` reads.

    building.py         in the coordinator: has one job of a crowd build it
    contents.py         the program that collects the modules
    shared_objects.py   the part of an extension module that is archived

The coordinator imports these modules before it has an archive, so they import little.
"""
