name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade tests run the code of earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache-dependency-path: tests/e2e/interop/go/*/*.sum
      - name: Install micromamba, with which .ci/run gets the newest Python
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-version: 2.9.0-0 # .ci/run parses its output.
          init-shell: none
      # The image already has Chromium, iproute2 and a C compiler.
      - name: Install the programs that the tests run
        run: |
          sudo apt-get update
          sudo apt-get install --yes haproxy nginx prometheus
      - name: Allow the user namespaces in which the tests inject faults
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run .ci/run
        run: |
          set -o pipefail
          .ci/run 2>&1 | tee "$RUNNER_TEMP/ci.log"
      - name: Fail if .ci/run had to leave out a stage
        run: if grep '^NOT tested' "$RUNNER_TEMP/ci.log"; then exit 1; fi
      - name: Keep failed seeds and disks
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: simulation-results
          path: simulation-results/
          if-no-files-found: ignore
