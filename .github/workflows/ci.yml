name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  checks:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v5
        with:
          # The check of the API reads earlier releases.
          fetch-depth: 0
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: xtask/peers/*/go.sum
      - uses: actions/setup-node@v6
        with:
          node-version-file: xtask/peers/browser/package.json
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      # `.ci/run` installs packages only as root. Ubuntu forbids the user namespaces in which faults are made.
      - name: Prepare the system
        run: |
          sudo apt-get update
          sudo apt-get install -y strace nginx-light protobuf-compiler
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run
