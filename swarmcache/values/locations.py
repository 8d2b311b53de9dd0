"""Default paths, reserved file names, and the search for the settings file.

Imported on every cache hit: see ``engine/client/local_socket.py``.

root's daemon serves the whole node from the usual system directories. Any other user's daemon uses
``/var/tmp/swarmcache-UID``, which is on a local disk, survives reboots, is writable without setup
and does not depend on ``HOME`` or other environment variables.
"""

from __future__ import annotations

import pwd

TYPE_CHECKING = False  # avoids importing typing
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

SYSTEM_SOCKET = "/run/swarmcache/daemon.sock"
SYSTEM_CONFIG = "/etc/swarmcache/config.toml"
# On each node, a swarm of ``run`` or ``start`` has a directory for its socket in the first of these
# that is local and writable. The owner of that directory is checked before it is used.
SWARMS_DIRS = ("/var/tmp", "/tmp", "/dev/shm")  # noqa: S108
SWARM_SOCKET_NAME = "daemon.sock"
# Beside that socket. While this file is locked, a daemon that is absent is about to be replaced.
STANDBY_NAME = "standby"
SHARE_NAME_PATTERN = r"[A-Za-z0-9_][A-Za-z0-9_.+-]{0,99}"  # of ``--share``; it becomes a file name
BUCKET_SCHEME = b"s3://"  # of the URL of an object or a prefix
NO_JOB = "none"
# In the environment of a job with ``run --mount``: the name of its swarm.
MOUNTS_VARIABLE = "_SWARMCACHE_MOUNTS"
# In the environment of a job of ``run``: its directory of links (see ``surroundings.py``).
DATA_VARIABLE = "_SWARMCACHE_DATA"
COPIES_BACK_VARIABLE = "_SWARMCACHE_COPIES_BACK"  # set if the job may write to an input's original
# Names the working directory of an HTCondor job, which is removed with the job.
SANDBOX_VARIABLE = "_CONDOR_SCRATCH_DIR"
CONFIG_FILE_MAX_BYTES = 1 << 20
# In a cache directory: the daemon's own files. Every other reserved name begins like this.
OWN_DIRECTORY = ".swarmcache"
# In ``OWN_DIRECTORY``: the file that the daemon locks while it uses the cache directory.
LOCK_FILE = "lock"
# In a user's cache directory: the result lists of bundles.
RESULTS_DIRECTORY = ".swarmcache-bundles"
# In a user's cache directory: output files that jobs write and ``cf -cp`` copies away.
OUTPUTS_DIRECTORY = ".swarmcache-outputs"
# In a user's cache directory: aliases that cannot be at their own path (see ``link_names.py``).
ALIASES_DIRECTORY = ".swarmcache-aliases"
# In a user's cache directory: prefix of symbolic links that are about to be renamed into place.
LINK_PREFIX = ".swarmcache-link-"
# The mtime that tells the symbolic links of requests for single files from those of jobs.
LINK_MTIME_NS = 10**9
# In a user's cache directory: prefix of what is about to be swapped into a copy, or just left it.
ASIDE_PREFIX = ".swarmcache-aside-"
# In a user's cache directory: prefix of the private directories of jobs (see ``views.py``). It is
# not hidden, since many tools skip a path with a hidden part.
VIEW_PREFIX = b"swarmcache-view-"
# There, or beside a cache of ``run``: prefix of what a killed job has written into one.
KILLED_PREFIX = b"swarmcache-killed-"
# In a user's cache directory: the unpacked archives, under names that differ from node to node.
EXTRACTIONS_ROOT = b"/.swarmcache-private"
# The source paths of objects and prefixes are below it. It is not hidden, since loaders skip those.
BUCKETS_ROOT = b"/swarmcache-s3"
# Beside the destination of a ``cp``: prefix of incomplete files.
COPY_PREFIX = ".swarmcache-cp-"
# Tools build an index with one of these suffixes beside a file, and trust it from then on.
INDEX_SUFFIXES = (
    *(b".fai", b".gzi", b".bai", b".csi", b".crai", b".tbi", b".idx"),
    *(b".amb", b".ann", b".bwt", b".pac", b".sa"),  # of bwa
)


def home_dir(environ: Mapping[str, str], uid: int) -> str | None:
    """Return the user's home directory, or None for an unknown user, as in some containers."""
    if environ.get("HOME", "").startswith("/"):
        return environ["HOME"]
    try:
        return pwd.getpwuid(uid).pw_dir
    except KeyError:
        return None


def find_config_file(
    environ: Mapping[str, str], uid: int, usable: Callable[[str], bool]
) -> str | None:
    """Return ``SWARMCACHE_CONFIG``, or else the first usable of the user's and the system's
    file."""
    if named := environ.get("SWARMCACHE_CONFIG"):
        return named
    home = home_dir(environ, uid)
    candidates = [f"{home}/.config/swarmcache/config.toml"] if home else []
    return next(filter(usable, [*candidates, SYSTEM_CONFIG]), None)


def default_socket_candidates(uid: int) -> list[str]:
    """Return the sockets to try in order: the user's own daemon's, then the system's.

    A daemon of that user listens on the first. A client must trust only a directory that the user
    or root owns.
    """
    if uid == 0:
        return [SYSTEM_SOCKET]
    return [f"{_user_dir(uid)}/daemon.sock", SYSTEM_SOCKET]


def slurm_components(environ: Mapping[str, str]) -> list[str]:
    """Return the ids of the components of a heterogeneous Slurm job; empty for other jobs."""
    found: list[str] = []
    while job := environ.get(f"SLURM_JOB_ID_HET_GROUP_{len(found)}"):
        found.append(job)
    # A job also inherits these variables from the job that submitted it.
    return found if environ.get("SLURM_JOB_ID") in found else []


def jobs_of(environ: Mapping[str, str]) -> list[str]:
    """Return the ids of the jobs that a process is part of, as parts of file names.

    There are several where jobs are nested, as in Flux. The first names the swarms that it starts.
    """
    job = environ.get("SLURM_JOB_ID") or environ.get("PBS_JOBID", "").partition(".")[0]
    if not job and "SGE_TASK_ID" in environ:
        job = f"{environ.get('JOB_ID', '')}_{environ['SGE_TASK_ID']}"
    found = slurm_components(environ)[:1] or [job]

    # A Flux id is unique within the enclosing job, whose batch script has no FLUX_JOB_ID.
    flux = [environ.get(name, "") for name in ("FLUX_JOB_ID", "FLUX_ENCLOSING_ID")]
    flux = [each.removeprefix("\u0192") for each in flux if each]
    found += ["_".join(["flux", *flux[index:]]) for index in range(len(flux))]

    if job := environ.get("LSB_JOBID", ""):
        found.append(f"lsf_{job}_{environ.get('LSB_JOBINDEX', '0')}")
    return [
        "".join(c if c.isascii() and c.isalnum() else "_" for c in job[:32]) for job in found if job
    ]


def job_of(environ: Mapping[str, str]) -> str:
    """Return the first of ``jobs_of``, or ``NO_JOB``."""
    return next(iter(jobs_of(environ)), NO_JOB)


def scheduler_and_id(job: str) -> tuple[str, str]:
    """Split a result of ``jobs_of``. The scheduler is empty for Slurm, PBS and Grid Engine."""
    scheduler, _, rest = job.partition("_")
    return (scheduler, rest) if scheduler in ("flux", "lsf") else ("", job)


def swarm_prefix(uid: int) -> str:
    """The name of a swarm's directory is this prefix, its owner, a dash and a random number."""
    return f"swarmcache-{uid}-job-"


def swarm_owner(environ: Mapping[str, str], session: int) -> str:
    """Whom a new swarm belongs to: the job or, without a job id, the session.

    Schedulers give each job its own session.
    """
    job = job_of(environ)
    return f"{NO_JOB}-{session}" if job == NO_JOB else job


def job_of_swarm(name: str, uid: int) -> str:
    """The ``job_of`` of the process that started the swarm with this name."""
    return _owner_in(name, uid).partition("-")[0]


def _owner_in(name: str, uid: int) -> str:
    """The ``swarm_owner`` in the name of a swarm."""
    return name.removeprefix(swarm_prefix(uid)).rpartition("-")[0]


def swarm_sockets(
    parent: str, names: Iterable[str], environ: Mapping[str, str], uid: int, session: int
) -> list[str]:
    """Return the sockets of the swarms that a process may use, given the names in ``parent``.

    Another job's swarm is excluded, because its copies vanish with that job. A process without a
    job id, such as a task that ssh started, may belong to any job. Its own swarm comes first.
    """
    prefix, jobs = swarm_prefix(uid), jobs_of(environ)
    owners = [*jobs, swarm_owner({}, session)]
    found = []
    for name in names:
        if name.startswith(prefix) and "." not in name:
            owner = _owner_in(name, uid)
            if not _is_another_job(owner, jobs):
                rank = owners.index(owner) if owner in owners else len(owners)
                found.append((rank, f"{parent}/{name}/{SWARM_SOCKET_NAME}"))
    return [path for _, path in sorted(found)]


def is_swarm_socket(path: str, uid: int) -> bool:
    """Whether this is the path of a socket of the user's ``run`` or ``start``."""
    directory, _, file = path.rpartition("/")
    parent, _, name = directory.rpartition("/")
    is_own = name.startswith(swarm_prefix(uid))
    return is_own and parent in SWARMS_DIRS and file == SWARM_SOCKET_NAME


def sockets_meant_by(path: str, environ: Mapping[str, str], uid: int) -> list[str]:
    """Return the sockets to try for this value of ``SWARMCACHE_SOCKET``.

    There are none for the socket of another job's swarm, which a job inherits from the job that
    submitted it. The job's own may be in any of ``SWARMS_DIRS``, because nodes differ.
    """
    if not is_swarm_socket(path, uid):
        return [path]
    parent, name, file = path.rsplit("/", 2)
    if is_of_another_job(name, environ, uid):
        return []
    return [path, *(f"{other}/{name}/{file}" for other in SWARMS_DIRS if other != parent)]


def is_of_another_job(swarm: str, environ: Mapping[str, str], uid: int) -> bool:
    """Whether a process with these variables must not use the swarm with this name."""
    return _is_another_job(_owner_in(swarm, uid), jobs_of(environ))


def _is_another_job(owner: str, jobs: list[str]) -> bool:
    """Whether a swarm's owner is certainly none of these jobs.

    Only ids of one scheduler can be compared: a Flux job may be part of any Slurm job.
    """
    if owner in jobs or owner.partition("-")[0] == NO_JOB:
        return False
    return any(scheduler_and_id(job)[0] == scheduler_and_id(owner)[0] for job in jobs)


def default_cache_dir(uid: int) -> str:
    """The directory that holds the cached files."""
    return "/var/cache/swarmcache" if uid == 0 else f"{_user_dir(uid)}/cache"


def default_state_dir(uid: int) -> str:
    """The directory for what the tracker keeps across restarts."""
    return "/var/lib/swarmcache" if uid == 0 else f"{_user_dir(uid)}/tracker"


def private_secret_dir(uid: int) -> str:
    """The directory with the secret of this user's servers, if their settings name none."""
    return "/run/swarmcache-private" if uid == 0 else f"{_user_dir(uid)}/private"


def default_output_dir(uid: int) -> str:
    """The directory for output files that ``cf -cp`` copies to a file server."""
    return f"{_user_dir(uid)}/outputs"


def _user_dir(uid: int) -> str:
    return f"/var/tmp/swarmcache-{uid}"  # noqa: S108 (its owner is checked before it is used)
