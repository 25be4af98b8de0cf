name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    name: ${{ matrix.stage }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        stage: # A test compares this list with `.ci/run --list`.
          - check
          - quick
          - slow
          - power-loss
          - adapters
          - nightly
        exclude: # The schedule, a manual start and the tag of a release also run the nightly stage.
          - stage: ${{ (github.event_name == 'pull_request' || github.event_name == 'push' && github.ref_type == 'branch') && 'nightly' || 'none' }}
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # The upgrade tests run the code of earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: actions/setup-go@v7
        if: matrix.stage == 'slow' || matrix.stage == 'nightly'
        with:
          go-version: stable
          cache-dependency-path: tests/e2e/interop/go/*/*.sum
      # The image already has Chromium, iproute2 and a C compiler.
      - name: Install the programs that the tests run
        if: matrix.stage == 'slow' || matrix.stage == 'nightly'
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
