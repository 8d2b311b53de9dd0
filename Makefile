# Every target installs what it needs: Python 3.11 or later, make and a package index are enough.
# All paths are relative, so the checkout may be anywhere, even below a name with spaces.

PYTHON ?= python3
# Debian packages for the cluster tests and benchmarks. RETURNN needs the compiler.
BOX_PACKAGES = acl chromium e2fsprogs fuse3 g++ iproute2 libfuse3-dev munge openssh-sftp-server \
    pkg-config prometheus python3-dev slurm-client slurmctld slurmd sshfs systemd xfsprogs \
    libopenmpi-dev openmpi-bin openssh-client openssh-server git fish man-db rsync zsh \
    bwa samtools bzip2 libarchive-tools p7zip-full unzip xz-utils zip zstd
BOX_COMMANDS = c++ chromium setfacl fusermount3 ip mkfs.ext4 mkfs.xfs munged sbatch slurmctld \
    slurmd sshfs prometheus promtool systemd-analyze tc 7z bsdtar bzip2 unzip xz zip zstd bwa samtools \
    mpicc mpirun ssh sshd git fish man rsync zsh
# conda-forge builds Python against old C headers. These are its oldest build that swarmcache
# allows, and the newest supported version.
CONDA_PYTHONS = 3.11.0 3.15
# The tools that only the benchmarks need.
BENCH_PACKAGES = aria2 mktorrent

# One process more than there are cores, since many tests mostly wait. A module stays in one process,
# for its fixtures, and tests/conftest.py orders the modules. "make test TEST_PROCESSES=" uses one.
TEST_PROCESSES ?= --numprocesses $(shell expr $$(nproc) + 1) --maxprocesses 4 --dist loadfile \
    --no-loadscope-reorder
CLUSTER_MARKERS = benchmarks or box or conda or libraries
LONG_MARKERS = long or (slow and not smoke)
# The tests that "make test" selects; empty for all.
MARKERS = not ($(CLUSTER_MARKERS) or $(LONG_MARKERS))
# Python caches bytecode, including pytest's rewritten test modules, unless this variable is set.
unexport PYTHONDONTWRITEBYTECODE

PYTEST = .venv/bin/python -m pytest $(TEST_PROCESSES)
PIP_OPTIONS = --quiet --disable-pip-version-check --constraint constraints.txt
PIP_INSTALL = .venv/bin/python -m pip install $(PIP_OPTIONS) --build-constraint constraints.txt
MKDOCS = .venv/docs/bin/python -B -m mkdocs
APT_INSTALL = DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends

.NOTPARALLEL:
.PHONY: help demo test test-long test-cluster test-jobs check lint docs docs-serve bench simulate \
    test-guards test-large test-lowest test-benchmarks coverage constraints bytecode dist \
    cluster-setup cluster-programs box-packages bench-packages bench-programs clean

help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "make %-16s %s\n", $$1, $$2 }' Makefile

demo: .venv/.product ## send one file through a swarm of four nodes on this machine
	.venv/bin/swarmcache demo

test: .venv/.ready bytecode ## the quick tests, without root or system packages; ARGS="-k name" for some
	$(PYTEST) -m "$(MARKERS)" $(ARGS)

test-long: .venv/.ready bytecode ## the other tests that need no root
	$(PYTEST) -m "($(LONG_MARKERS)) and not ($(CLUSTER_MARKERS))" $(ARGS)

test-cluster: cluster-setup bytecode ## NFS, systemd, Slurm, conda and namespace tests (as root)
	$(PYTEST) -m "($(CLUSTER_MARKERS) or as_root) and not benchmarks" $(ARGS)

test-jobs: .venv/.ready bytecode ## generated jobs, compared with plain runs; ARGS=--help
	.venv/bin/python -m tests.generated_jobs $(ARGS)

test-guards: .venv/.mutation bytecode ## mutation testing of the guards; ARGS="isolation" for some
	.venv/bin/python -m tests.mutation $(ARGS)

# In one process, because modelled time is real time: a case needs idle cores.
test-large: .venv/.ready box-packages bytecode ## real daemons with modelled bytes, at real size (as root)
	.venv/bin/python -m pytest tests/large $(ARGS)

test-benchmarks: cluster-setup bench-programs bytecode ## the smallest variant of each benchmark (as root)
	$(PYTEST) -m benchmarks $(ARGS)

test-lowest: .venv/.ready ## the main jobs with the lowest allowed versions of the dependencies
	rm -rf .venv/lowest
	$(PYTHON) -m venv --without-pip .venv/lowest
	.venv/bin/uv pip install --quiet --python .venv/lowest --resolution lowest-direct \
	    --build-constraints constraints.txt --requirements pyproject.toml .
	.venv/lowest/bin/swarmcache demo
	.venv/lowest/bin/swarmcache run --encrypt --interface lo -- \
	    sh -ec 'copy=$$(swarmcache get --strict share); diff -r share "$$copy"' 2>.venv/lowest/log \
	    && ! grep -q 'Error' .venv/lowest/log || { cat .venv/lowest/log; exit 1; }

coverage: .venv/.coverage bytecode ## "make test" with a coverage report, also in build/coverage
	$(PYTEST) -m "$(MARKERS)" --cov=swarmcache --cov-report=term:skip-covered \
	    --cov-report=html:build/coverage $(ARGS)

# An environment of its own, because the old pins may no longer agree with pyproject.toml.
constraints: ## renew the pinned versions in constraints.txt
	$(PYTHON) -m venv .venv/uv
	.venv/uv/bin/pip install --quiet --disable-pip-version-check --upgrade uv
	.venv/uv/bin/uv pip compile --quiet --upgrade --universal --python-version 3.11 --no-annotate \
	    --all-extras --group coverage --group crt --group docs --group lint --group mutation \
	    --group packaging \
	    --custom-compile-command "make constraints" --output-file constraints.txt pyproject.toml

check: lint docs dist test test-lowest test-long test-cluster test-benchmarks ## everything that a change must pass

lint: .venv/.lint ## ruff, shellcheck, import-linter and mypy
	.venv/bin/ruff check .
	.venv/bin/ruff format --check .
# The launcher's shell part ends where Python's docstring does.
	sed '/^"""$$/,$$d' bin/swarmcache | .venv/bin/shellcheck - .ci/*
	.venv/bin/lint-imports --no-logo
	.venv/bin/mypy

docs: .venv/docs/.ready ## build the manual into build/site; a broken link is an error
	$(MKDOCS) build

docs-serve: .venv/docs/.ready ## serve the manual, with search, at http://127.0.0.1:8000/
	$(MKDOCS) serve $(ARGS)

dist: .venv/dist/.ready ## build the sdist and the wheel into dist/, and check them with twine
	rm -rf dist
	.venv/dist/bin/python -m hatchling build
	.venv/dist/bin/python -m twine check --strict dist/*

bench: .venv/.ready bench-packages bench-programs bytecode ## the benchmarks (as root); ARGS="NAME ..." for some
	.venv/bin/python -m benchmarks $(ARGS)

simulate: .venv/.product ## a flash crowd of 1,000 simulated nodes; ARGS="SCENARIO ..." for another
	.venv/bin/python -m simulations $(or $(ARGS),flash_crowd --nodes 1000 --size 1GiB --seed 1)

# Tests start processes as users who cannot write bytecode, and would compile on every start.
bytecode: .venv/.product
	@.venv/bin/python -m compileall -q -j0 swarmcache simulations benchmarks testbed tests/support
	@.venv/bin/python -c 'import swarmcache.peer, swarmcache.engine.net.metrics, uvloop' \
	    && .venv/bin/swarmcache --help >/dev/null

cluster-setup: .venv/.cluster box-packages cluster-programs

cluster-programs: $(CONDA_PYTHONS:%=.venv/conda-%/.ready) .venv/apptainer .venv/minio \
    .venv/mpich .venv/openmpi

bench-programs: .venv/s5cmd .venv/crt/.ready

.venv/apptainer .venv/mpich .venv/openmpi .venv/s5cmd: | .venv/.pip
	@! command -v micromamba >/dev/null || micromamba create --quiet --yes --prefix "$$PWD/$@" \
	    --override-channels --channel conda-forge $(@F) >/dev/null

# rclone fills the server's bucket, and is the baseline of its benchmark.
.venv/minio: | .venv/.pip
	@! command -v micromamba >/dev/null || micromamba create --quiet --yes --prefix "$$PWD/$@" \
	    --override-channels --channel conda-forge minio-server rclone >/dev/null

.venv/conda-%/.ready: .venv/.product
	@if ! command -v micromamba >/dev/null; then \
	    echo "not installed: micromamba; tests marked conda will be skipped"; exit 0; \
	fi; \
	rm -rf $(@D) \
	&& micromamba create --quiet --yes --prefix "$$PWD/$(@D)" --override-channels \
	    --channel conda-forge python=$* pip >/dev/null \
	&& $(@D)/bin/python -m pip install $(PIP_OPTIONS) --editable . \
	&& $(@D)/bin/python -m compileall -q swarmcache \
	&& touch $@

box-packages: ## install the Debian packages of the cluster tests (as root)
	@missing=; for command in $(BOX_COMMANDS); do \
	    command -v $$command >/dev/null || missing="$$missing $$command"; \
	done; \
	test -x /usr/lib/openssh/sftp-server || missing="$$missing sftp-server"; \
	pkg-config --exists fuse3 2>/dev/null || missing="$$missing libfuse3"; \
	include=$$($(PYTHON) -c 'import sysconfig; print(sysconfig.get_path("include"))'); \
	test -e "$$include/Python.h" || missing="$$missing Python.h"; \
	if [ -z "$$missing" ]; then exit 0; fi; \
	if [ "$$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then \
	    echo "not installed:$$missing; tests marked box will be skipped"; exit 0; \
	fi; \
	apt-get update -qq && $(APT_INSTALL) $(BOX_PACKAGES) >/dev/null \
	    || echo "could not install:$$missing; tests marked box will be skipped"

bench-packages: box-packages
	@dpkg -s $(BENCH_PACKAGES) >/dev/null 2>&1 \
	    || { apt-get update -qq && $(APT_INSTALL) $(BENCH_PACKAGES) >/dev/null; } \
	    || echo "could not install $(BENCH_PACKAGES); some benchmarks will be skipped"

.venv/.pip: constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	    || { echo "Python 3.11 or later is needed; select it with: make PYTHON=python3.11"; exit 1; }
	@$(PYTHON) -c 'import ensurepip' 2>/dev/null \
	    || { echo "this Python lacks ensurepip; on Debian: apt-get install python3-venv"; exit 1; }
	test -x .venv/bin/pip || $(PYTHON) -m venv .venv
# The launchers that an old pip writes import "re", which takes longer than a cache hit.
	.venv/bin/python -m pip install $(PIP_OPTIONS) --upgrade pip
	touch $@

# Three stamp files, each of which includes the one before: the product, the dev extra, the cluster
# extra. Each takes one run of pip. Most modules of the extras are never imported, so pip does not
# compile them. Even an editable installation has a copy of bin/swarmcache, and of the version.
INSTALLED_FROM = pyproject.toml constraints.txt bin/swarmcache swarmcache/system/version.py
.venv/.product: $(INSTALLED_FROM) | .venv/.pip
	$(PIP_INSTALL) --editable .
	touch $@

.venv/.ready: $(INSTALLED_FROM) | .venv/.pip
	$(PIP_INSTALL) --no-compile --editable '.[dev]'
	touch .venv/.product $@

.venv/.cluster: $(INSTALLED_FROM) | .venv/.pip
	$(PIP_INSTALL) --no-compile --editable '.[dev,cluster]'
	touch .venv/.product .venv/.ready $@

.venv/.coverage .venv/.lint .venv/.mutation: .venv/.%: .venv/.ready
	$(PIP_INSTALL) --no-compile --group $*
	touch $@

# An environment of its own, so that it can be installed while tests run.
.venv/docs/.ready: pyproject.toml constraints.txt | .venv/.pip
	$(PYTHON) -m venv --without-pip $(@D)
	.venv/bin/python -m pip --python $(@D) install $(PIP_OPTIONS) --no-compile --group docs
	touch $@

# An environment of its own, because botocore behaves differently if awscrt is installed.
.venv/crt/.ready: pyproject.toml constraints.txt | .venv/.pip
	$(PYTHON) -m venv --without-pip $(@D)
	.venv/bin/python -m pip --python $(@D) install $(PIP_OPTIONS) --group crt && touch $@ \
	    || { rm -rf $(@D); echo "could not install awscrt; the benchmarks will skip it"; }

# With the oldest hatchling that pyproject.toml allows. The tests build the wheel with the pinned one.
.venv/dist/.ready: pyproject.toml constraints.txt | .venv/.pip
	$(PYTHON) -m venv --without-pip $(@D)
	grep -v '^hatchling==' constraints.txt >$(@D)/constraints.txt
	.venv/bin/python -m pip --python $(@D) install --quiet --disable-pip-version-check \
	    --constraint $(@D)/constraints.txt \
	    --no-compile twine "$$(sed -n 's/^requires = .*"hatchling>=\([0-9.]*\)".*/hatchling==\1/p' $<)"
	touch $@

clean: ## remove the virtual environment and everything generated
	rm -rf .venv .coverage build dist .hypothesis .import_linter_cache .mypy_cache \
	    .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
