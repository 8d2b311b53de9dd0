"""The environment of a Slurm job whose ``srun`` only records its arguments."""

from tests.support.programs import stand_in


def job_on_slurm(version, tmp_path):
    script = f'[ "$1" = --version ] && echo slurm {version} || echo "$@" > {tmp_path}/arguments'
    return stand_in(tmp_path, "srun", script) | {"SLURM_JOB_ID": "1", "SLURM_JOB_NUM_NODES": "2"}
