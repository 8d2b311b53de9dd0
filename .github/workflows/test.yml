# The quick tests on each supported Python, and all others that need no emulated cluster.
# .ci/run has those too.
name: test

on: [push, pull_request]

permissions:
  contents: read

env:
  TOOLS: >-
    acl bzip2 fish gcc libarchive-tools man-db p7zip-full python3-venv rsync systemd unzip xz-utils
    zip zsh zstd

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        python: ["3.11", "3.12", "3.13", "3.14", "3.15"]
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - name: Allow the user namespaces that run --mount needs
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the tools without which tests fail here, instead of being skipped
        run: sudo apt-get update && sudo apt-get install -y $TOOLS
      - run: make lint
      - run: make test

  more:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: long tests
            command: make test-long
          - name: tests as root
            command: sudo --preserve-env=CI make test MARKERS='as_root and not ($(CLUSTER_MARKERS))'
          - name: packages, manual and lowest versions
            command: make dist docs test-lowest
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Allow the user namespaces that run --mount needs
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Install the tools without which tests fail here, instead of being skipped
        run: sudo apt-get update && sudo apt-get install -y $TOOLS
      - name: Let the users of the tests read the checkout
        run: chmod o+x "$HOME"
      - run: ${{ matrix.command }}
