"""`run` with real Apptainer on real Slurm."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.run.run_site import SCRATCH, site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.conda, pytest.mark.slow, pytest.mark.timeout(600)]

APPTAINER = Path(sys.prefix, "apptainer/bin/apptainer")
IMAGE = """mkdir -p image/{etc,tmp,var/tmp,proc,dev,sys}; touch image/etc/{passwd,group}
cp --parents /bin/{sh,wc} $(ldd /bin/wc | grep -o '/[^ ]*') image"""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    if not APPTAINER.exists():
        (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)("no Apptainer")
    with site_with(2, tmp_path_factory.mktemp("site")) as site:
        subprocess.run(["bash", "-ec", IMAGE], cwd=site.shared, check=True)
        yield site


def test_a_container_has_the_scripts_own_binds_and_what_get_prints(site):
    file = site.box.put("fetched", bytes(1000))
    script = f"""copy=$(swarmcache get {file})
    for name in {{APPTAINER,SINGULARITY}}_BIND{{,PATH}}; do
        env $name={site.box.export}:/data {APPTAINER} exec -c image /bin/wc -c $copy /data/fetched
    done
    apptainer -s exec --writable --no-home image /bin/sh -c 'echo writable'
    """
    (site.shared / "containers").write_text(script)  # without an interpreter line
    (site.shared / "containers").chmod(0o755)

    _, output = site.submit(
        f"PATH=$PATH:{APPTAINER.parent} swarmcache run -- ./containers; echo exit $?",
        f"--chdir={site.shared}",
        APPTAINER_CONFIGDIR=str(site.shared),
    )

    text = wait_for_text(output, "exit ")
    assert text.count(f"1000 {SCRATCH}/") == text.count("1000 /data/fetched") == 4, text
    assert "writable\n" in text and "exit 0" in text, text
    assert "different values" not in text and "already in the mount point list" not in text


def test_containers_read_the_copies_and_a_submitted_job_inherits_no_dead_bind(site, request):
    """The two nodes have their caches in different places."""
    linked, mounted = (site.box.put(name, os.urandom(2 << 20)) for name in "ab")
    site.box.nodes[1].run(["chmod", "755", SCRATCH])
    request.addfinalizer(lambda: site.box.nodes[1].run(["chmod", "1777", SCRATCH]))
    inside = f"{APPTAINER} -s exec --userns --containall image /bin/wc -lc"
    child = f"{inside} /data/a; echo exit"
    script = f'srun {inside} $A /data/b; sbatch -Q -N2 -o child --wrap "{child}"'
    _, output = site.submit(
        f"swarmcache run --data A={linked} --mount {mounted} -- sh -ec '{script}'; echo exit $?",
        f"--chdir={site.shared}",
        APPTAINER_BIND=f"{site.box.export}:/data",
        APPTAINER_CONFIGDIR=str(site.shared),
    )

    text = wait_for_text(output, "exit ")
    assert "exit 0" in text and text.count(f"{4 << 20} total") == 2, text
    assert site.box.file_server.bytes_read(mounted) == 2 << 20
    assert f"{2 << 20} /data/a" in wait_for_text(site.shared / "child", "exit")
