# A tag such as v0.1.0 runs the stages of deploy/release. CONTRIBUTING.md says what it needs.
name: Release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read
# Each release rewrites the indexes of apt and dnf.
concurrency: release

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
          # The test of a rolling update builds an earlier commit.
          fetch-depth: 0
      - run: deploy/release check
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: always()
        with:
          name: release-check
          path: target/release-check

  build:
    needs: check
    permissions:
      contents: read
      packages: write
    strategy:
      matrix:
        # The oldest system that is supported, because the program needs the glibc of its build or a newer one.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: release-check
          path: target/release-check
      - run: deploy/release tools packages
      - run: deploy/release images
        env:
          BASE_IMAGE: ${{ vars.BASE_IMAGE }}
          GH_TOKEN: ${{ github.token }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: built-${{ matrix.runner }}
          path: target/publish/built

  publish:
    needs: build
    environment: release
    permissions:
      contents: write
      packages: write
      # The signatures of the images name this workflow.
      id-token: write
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
          # The tags name the earlier releases.
          fetch-depth: 0
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: built-*
          path: target/publish/built
          merge-multiple: true
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: release-check
          path: target/release-check
      - run: deploy/release tools
      - run: deploy/release assemble publish
        env:
          GH_TOKEN: ${{ github.token }}
          LAST_WITH_OLD_KEY: ${{ vars.LAST_WITH_OLD_KEY }}
          RELEASE_KEY: ${{ secrets.RELEASE_KEY }}
