name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # PyPI's torch for Linux brings several GB of CUDA libraries.
  PIP_EXTRA_INDEX_URL: https://download.pytorch.org/whl/cpu
  CHECKPOINT_DISABLE: "1"
  MINIO_UPDATE: "off"
  AWS_EC2_METADATA_DISABLED: "true"

jobs:
  checks:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        target: [lint lint-ci site, terraform, installation]
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: make ${{ matrix.target }}

  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      FEDBUCKET_NO_SKIPS: "1"
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: make dev transformers
      - run: make test
      - if: ${{ !cancelled() }}
        run: make test-long

  platforms:
    runs-on: ${{ matrix.system }}
    timeout-minutes: 30
    strategy:
      fail-fast: false
      matrix:
        system: [macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: pip install -c constraints.txt -r tests/platforms/requirements.txt -e ".[console,local,notebook,s3]"
      - run: python -m pytest --confcutdir tests/platforms tests/platforms

  all-tests:
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
      - uses: ./.github/actions/setup
      - run: sudo apt-get install -qq -y --no-install-recommends wine wine64 binutils
      - run: make typed
      - if: ${{ !cancelled() }}
        run: make test-all
