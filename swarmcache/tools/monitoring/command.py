"""``swarmcache monitoring``: prints a packaged file for Prometheus or Grafana."""

from __future__ import annotations

from enum import StrEnum
from importlib.resources import files
from typing import Annotated

import typer

from swarmcache.engine.terminal.output import printing

app = typer.Typer()


class Part(StrEnum):
    PROMETHEUS = "prometheus"
    ALERTS = "alerts"
    GRAFANA = "grafana"


FILE_NAMES = {
    Part.PROMETHEUS: "prometheus.yml",
    Part.ALERTS: "alerts.yml",
    Part.GRAFANA: "grafana.json",
}


@app.command()
def monitoring(
    part: Annotated[Part, typer.Argument(metavar="FILE", help="prometheus, alerts or grafana.")],
) -> None:
    """Print a configuration file for Prometheus or Grafana.

    FILE is not a path, but one of three words that selects what to print:

    "prometheus" prints the scrape configuration for Prometheus. Replace the host names in it.

    "alerts" prints the alert rules for Prometheus. Save them as swarmcache-alerts.yml, in the
    directory of the scrape configuration.

    "grafana" prints a dashboard that you can import into Grafana.
    """
    text = (files(__package__) / FILE_NAMES[part]).read_text(encoding="utf-8")
    with printing():
        print(text, end="")
