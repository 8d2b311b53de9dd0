# `make docs` builds the manual into build/site.
site_name: swarmcache
site_description: A peer-to-peer file cache for compute clusters
site_dir: build/site
strict: true
hooks: [docs/mkdocs_hooks.py]
exclude_docs: |
  *.py
  __pycache__/

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false # web fonts would come from another host
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - search.highlight
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: material/weather-night, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: material/weather-sunny, name: Switch to light mode }
extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight: { pygments_lang_class: true } # for site.css
  - pymdownx.superfences
  - toc: { permalink: true }

# Five of these pages are not in docs/; see OUTSIDE in docs/mkdocs_hooks.py.
nav:
  - Manual:
      - Home: README.md
      - Start:
          - Requirements, GPUs and MPI: start/requirements.md
          - Installation: start/install.md
          - Your first job: start/tutorial.md
          - When it helps: start/when-it-helps.md
      - Guides:
          - Training: guides/training.md
          - Large models: guides/large-models.md
          - uv, pixi and conda: guides/environments.md
          - Arrays and sweeps: guides/arrays.md
          - Scripts that copy to scratch: guides/staging.md
          - MPI, other schedulers and launchers: guides/launchers.md
          - Genomics and Snakemake: guides/genomics.md
          - Containers: guides/containers.md
          - Where output goes: guides/output.md
          - Freeing space: guides/free-space.md
          - Job scripts with get: guides/scripts.md
          - Troubleshooting: guides/troubleshooting.md
      - Administration:
          - Set up permanent daemons: administration/setup.md
          - Datasets and software for all users: administration/site-copies.md
          - Disk space: administration/disk-space.md
          - Tuning: administration/tuning.md
          - Secret and encryption: administration/encryption.md
          - Monitoring: administration/monitoring.md
          - Schedulers: administration/schedulers.md
          - Upgrading: administration/upgrading.md
          - CacheManager: administration/cachemanager.md
      - Concepts:
          - How it works: concepts/how-it-works.md
          - When an original changes: concepts/freshness.md
          - Slow file servers: concepts/slow-servers.md
          - Security: concepts/threat-model.md
          - Performance: concepts/performance.md
      - Reference:
          - Commands: reference/commands.md
          - Settings: reference/settings.md
          - run: reference/run.md
          - run --mount: reference/mounts.md
          - run --share: reference/sharing.md
          - get: reference/get.md
          - cp: reference/cp.md
          - Environments: reference/environments.md
          - Archives: reference/archives.md
          - What differs for a job: reference/differences.md
          - Hugging Face: reference/hugging-face.md
          - Buckets: reference/buckets.md
          - Python API: reference/python-api.md
          - JSON output: reference/json.md
          - Metrics: reference/metrics.md
          - File systems: reference/file-systems.md
          - Changelog: reference/changelog.md
  - Contributing:
      - How to contribute: internals/contributing.md
      - Promises: internals/promises.md
      - Rejected designs: internals/rejected-designs.md
      - Tests: internals/tests.md
      - Compatibility tests: internals/compatibility.md
      - Internals:
          - Architecture: internals/architecture.md
          - Threads: internals/threads.md
          - Torrents: internals/torrents.md
          - Leases and failover: internals/leases-and-failover.md
          - Storage: internals/storage.md
          - Snapshots and packs: internals/directories.md
          - The life of a run: internals/run.md
          - Recursive copies: internals/recursive-copy.md
          - Gossip: internals/gossip.md
          - Protocols: internals/protocols.md
          - Security: internals/security.md
          - Simulator: internals/simulator.md
          - Measurements: internals/measurements.md
