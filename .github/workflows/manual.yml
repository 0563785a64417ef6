# Publishes the manual. In the repository's settings, the source of Pages has to be "GitHub Actions".
name: Manual
on:
  push:
    branches: [main]

permissions: {}
concurrency: manual

jobs:
  publish:
    permissions:
      contents: read
      pages: write
      id-token: write
    environment: github-pages
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: deploy/manual/build
      - uses: actions/upload-pages-artifact@56afc609e74202658d3ffba0e8f6dda462b719fa # v3.0.1
        with:
          path: target/manual
      - uses: actions/deploy-pages@d6db90164ac5ed86f2b6aed7e0febac5b3c0c03e # v4.0.5
