name: Nightly
on:
  schedule:
    - cron: "0 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  groups:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(ci/nightly --groups | jq -Rnc '[inputs]')" >> "$GITHUB_OUTPUT"

  nightly:
    needs: groups
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        steps: ${{ fromJSON(needs.groups.outputs.names) }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@9d47c6ad4b02e050fd481d890b2ea34778fd09d6 # v2.7.8
      - run: cargo install cargo-deny --locked
      # The seeds follow from the commit: a failure can be repeated, and every commit is tested with others.
      - run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" NIGHTLY_ONLY="${{ matrix.steps }}" \
            NIGHTLY_FIRST="$((16#${GITHUB_SHA::8}))00000" ci/nightly
      - run: cat target/nightly/report.md >> "$GITHUB_STEP_SUMMARY"
        if: always()
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: failure()
        with:
          name: failures-${{ strategy.job-index }}
          path: |
            target/nightly
            target/sim-failures
            target/chaos-failures
