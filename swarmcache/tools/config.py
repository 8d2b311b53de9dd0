"""``swarmcache config``."""

from __future__ import annotations

import json
import os

import typer

from swarmcache.engine.commands.options import ConfigOption, JsonOption
from swarmcache.engine.terminal.output import printing
from swarmcache.system.console import report

app = typer.Typer()


@app.command()
def config(as_json: JsonOption = False, config_file: ConfigOption = None) -> None:
    """Print the settings in force and where each came from.

    They are the settings that a daemon or tracker would get if you started it now: the defaults,
    overridden by the settings file and then by the environment. The output is a valid settings
    file, and never contains the cluster's secret. Ambiguous values and ignored SWARMCACHE_
    variables are named on stderr.

    Exit code 0: the settings are valid. 2: they are not, or usage error.
    """
    from swarmcache.engine.config.keys import format_key
    from swarmcache.engine.config.listing import entries, toml_lines
    from swarmcache.engine.config.loading import load_with_origins
    from swarmcache.engine.config.origins import ignored_variables

    loaded = load_with_origins({}, os.environ, config_file)
    warnings, ignored = list(map(str, loaded.warnings)), ignored_variables(os.environ)
    with printing():
        if as_json:
            settings = {
                format_key(entry.key): {
                    "value": entry.value,
                    "origin": entry.origin,
                    "place": entry.place,
                }
                for entry in entries(loaded)
            }
            document = {
                "file": loaded.config.file and str(loaded.config.file),
                "settings": settings,
                "warnings": warnings,
                "ignored_variables": ignored,
            }
            print(json.dumps(document, sort_keys=True))
        else:
            print("\n".join(toml_lines(loaded)))
    for warning in warnings:
        report(f"warning: {warning}")
    if ignored:
        report(f"these variables are not settings and are ignored: {', '.join(ignored)}")
