# pyraft has not been tested on a Mac, so this is separate from ci.yml, which a release must pass.
name: macOS

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  quick:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0 # Tests may run the code of earlier releases.
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: make demo PYTHON=python3.15
      - run: make test PYTHON=python3.15 ARGS=-ra
        if: ${{ !cancelled() }}
