name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  tests:
    strategy:
      fail-fast: false
      matrix:
        tier: [gate, launch, steps, strategies, data]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Allow the namespaces that isolate the S3 and Ray tests
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run --only=${{ matrix.tier }}

  pythons:
    strategy:
      fail-fast: false
      matrix:
        build: [standard, conda]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - if: matrix.build == 'standard'
        uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - if: matrix.build == 'conda'
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/python" \
            --override-channels --channel conda-forge "python=$(cat .python-version)"
          echo "$RUNNER_TEMP/python/bin" >> "$GITHUB_PATH"
      - run: .ci/run --only=jobs

  kubernetes-image:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
      - run: docker build --tag job --file examples/kubernetes/Dockerfile .
      - run: docker run --rm --init job python -m tf_syncdist.launch --num_workers=2 examples/train_mnist.py

  oldest-versions:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install absl-py
      - run: python -m tests.matrix --pairs=oldest -- -n 3 --dist loadfile -m 'core and not slow'

  macos:
    runs-on: macos-15
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: pip install .
      - run: python tests/platforms/programs/single_process.py
