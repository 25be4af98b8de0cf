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
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        stage: # A test compares this list with `.ci/run --list`.
          - check
          - quick
          - slow
          - sqlite
          - power-loss
          - adapters
          - simulator
    steps:
      - uses: actions/checkout@v6
        with:
          fetch-depth: 0 # The upgrade tests run the code of earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.15"
      - uses: actions/setup-go@v6
        if: matrix.stage == 'slow'
        with:
          go-version: stable
          cache-dependency-path: tests/e2e/interop/go/*/*.sum
      # The image already has Chromium, iproute2 and a C compiler.
      - name: Install the programs that the tests run
        if: matrix.stage == 'slow'
        run: |
          sudo apt-get update
          sudo apt-get install --yes haproxy nginx prometheus sqlite3 zsh
      - name: Allow the user namespaces in which the tests inject faults
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - name: Run .ci/run
        run: |
          set -o pipefail
          .ci/run ${{ matrix.stage }} 2>&1 | tee "$RUNNER_TEMP/ci.log"
      - name: Fail if .ci/run had to leave anything out
        run: if grep '^NOT tested' "$RUNNER_TEMP/ci.log"; then exit 1; fi
      - name: Keep failed seeds and disks
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: simulation-results-${{ matrix.stage }}
          path: simulation-results/
          if-no-files-found: ignore
