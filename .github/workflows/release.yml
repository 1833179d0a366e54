name: Release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read
jobs:
  tests:
    uses: ./.github/workflows/nightly.yml

  packages:
    needs: tests
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7.0.1
      - uses: ./.github/actions/tools
      - run: make try-dist VERSION="${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v7.0.2
        with:
          name: packages
          path: dist
          if-no-files-found: error
