name: Weekly
on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 340
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: make chaos
      - if: failure()
        uses: actions/upload-artifact@v7.0.2
        with:
          name: chaos
          path: build/chaos

  properties:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: make properties

  benchmarks:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: make bench-small

  unleash:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    env:
      TEST_UNLEASH_URL: http://127.0.0.1:4242
      TEST_UNLEASH_TOKEN: "*:*.in-the-tests-only"
    services:
      postgres:
        image: postgres:18
        env:
          POSTGRES_PASSWORD: in-the-tests-only
      unleash:
        image: unleashorg/unleash-server:latest # to notice changes of its API
        ports: ["4242:4242"]
        env:
          DATABASE_URL: postgres://postgres:in-the-tests-only@postgres/postgres
          DATABASE_SSL: "false"
          INIT_ADMIN_API_TOKENS: "*:*.in-the-tests-only"
          CHECK_VERSION: "false"
          SEND_TELEMETRY: "false"
        options: --restart on-failure # it exits if PostgreSQL is not ready yet
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: curl --fail --retry 30 --retry-delay 2 --retry-all-errors "$TEST_UNLEASH_URL/health"
      - run: make test-unleash

  newest-dependencies:
    runs-on: ubuntu-24.04
    timeout-minutes: 120 # all parts in one job, so that they test the same locks
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: sudo apt-get update && sudo apt-get install --yes prometheus prometheus-alertmanager
      - run: make lock
      - run: .ci/run all
      - uses: actions/upload-artifact@v7.0.2
        with:
          name: tested-locks
          path: requirements*.txt
