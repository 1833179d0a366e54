name: Nightly
on:
  schedule:
    - cron: "43 1 * * *"
  workflow_call: # by the release workflow
  workflow_dispatch:
permissions:
  contents: read
jobs:
  tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        part: [quick, compute, brokers, programs]
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
        with:
          programs: "" # .ci/run installs those that the part needs
      - if: matrix.part == 'programs' # .ci/run does not use sudo
        run: sudo apt-get update && sudo apt-get install --yes prometheus prometheus-alertmanager
      - run: .ci/run all ${{ matrix.part }}
