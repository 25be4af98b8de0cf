# PyPI trusts this workflow by its file name and its environment. See "Releasing" in CONTRIBUTING.md.
name: Publish

on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: read
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: PYTHONPATH=. python tools/check_tag.py "$GITHUB_REF_NAME"
      - run: make dist PYTHON=python3.15
      - id: upload
        uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  test:
    needs: build
    permissions:
      contents: read
    uses: ./.github/workflows/ci.yml

  # Only this job can obtain a token for PyPI, so it must run no code of the project or its dependencies.
  publish:
    needs: [build, test]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          artifact-ids: ${{ needs.build.outputs.artifact }} # Another job could reuse the name, but not the ID.
          path: dist/
          merge-multiple: true
      - uses: pypa/gh-action-pypi-publish@release/v1
