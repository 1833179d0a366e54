# Python is not listed: its three locks must agree, so `make lock` updates them together. The weekly workflow tests that update.
version: 2
updates:
  - package-ecosystem: github-actions
    directories: [/, /.github/actions/tools]
    schedule: {interval: monthly}
    groups:
      actions: {patterns: ["*"]}

  - package-ecosystem: npm
    directory: /client-ts
    schedule: {interval: monthly}
    groups:
      npm: {patterns: ["*"]}

  - package-ecosystem: docker
    directory: /
    schedule: {interval: monthly}
    ignore:
      - dependency-name: python # the image has the version that CI tests
        update-types: ["version-update:semver-major", "version-update:semver-minor"]

  - package-ecosystem: docker-compose
    directory: /
    schedule: {interval: monthly}
    ignore:
      - dependency-name: apache/kafka # changes together with tests/support/kafka/pom.xml
      - dependency-name: evidence-pipeline
