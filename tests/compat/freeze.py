"""Writes the fixtures of one release. See README.md."""

import argparse
import json
import shutil
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("name", help="name of the fixture directory: the commit that is frozen")
    arguments = parser.parse_args()
    # Appended, so that the installed package takes precedence over the source tree.
    sys.path.append(str(HERE.parent.parent))
    from tests.compat import (
        buckets,
        directories,
        disk_image,
        interfaces,
        jobs,
        live,
        processes,
        stored,
        wire,
    )

    if not Path(processes.PACKAGES).is_relative_to(sys.prefix):
        parser.error("run this with the Python of a non-editable installation of the release")
    target = HERE / "fixtures" / arguments.name
    if target.exists():
        parser.error(f"{target} exists; the fixtures of a release never change")
    target.mkdir(parents=True)
    shutil.copy(HERE / "settings.toml", target)
    documents = {
        "encodings": wire.stored_ids(),
        "buckets": buckets.stored(),
        "snapshots": directories.write_snapshot(target),
        "ordered_snapshots": directories.write_ordered_snapshot(target),
        "disk_image": disk_image.write(target / "disk.img.xz"),
        "commands": interfaces.commands(),
        "entry_points": interfaces.entry_points(),
        "settings": interfaces.settings(file=HERE / "settings.toml"),
        "python_api": interfaces.python_api(),
    }
    with processes.cluster() as cluster:
        first, second = live.start(cluster)
        documents["metrics"] = live.metrics(cluster, first)
        documents["routes"] = live.routes(cluster, first)
        documents["cf_scripts"] = live.cf_scripts(cluster, first)
        documents["json_keys"] = live.json_keys(live.json_documents(cluster, first, second))
        stored.write_cache(cluster.directory / "cache", target / "cache.tar.gz")
        (target / "leases").write_text(stored.write_journal(cluster.directory / "journal"))
        (target / "roster").write_text(stored.write_roster(cluster.directory / "roster"))
        documents["rejection"] = stored.write_rejection_file(cluster.directory / "rejection")
        documents["claims"] = stored.write_claims(cluster.directory / "claimed")
        documents["private_secret"] = stored.write_private_secret(cluster.directory / "private")
        documents["bucket_owners"] = buckets.write_owners(cluster.directory / "home")
        documents["view"] = jobs.write_view(cluster.directory / "view", target / "view.tar.gz")
        killed = cluster.directory / "killed"
        jobs.write_killed(killed, target / "view.tar.gz", target / "killed.tar.gz")
        documents["unsaved"] = jobs.write_unsaved(cluster.directory / "unsaved")
        documents["meeting_place"] = jobs.meet(cluster.directory / "job")
        documents["job_directories"] = jobs.directories(cluster.directory / "node")
        documents["hub_cache"] = jobs.write_hub_cache(cluster.directory / "hub")
    for name, document in documents.items():
        (target / f"{name}.json").write_text(json.dumps(document, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
