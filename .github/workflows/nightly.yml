# Runs tonight's share of ci/nightly, or the parts that you name.
name: Nightly
on:
  schedule:
    - cron: "0 1 * * *"
  workflow_dispatch:
    inputs:
      parts:
        description: Parts or steps from `ci/nightly --steps`, separated by spaces

permissions:
  contents: read

jobs:
  parts:
    runs-on: ubuntu-24.04
    outputs:
      names: ${{ steps.list.outputs.names }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - id: list
        run: echo "names=$(jq -Rnc '[inputs | scan("\\S+")]' <<<"${PARTS:-$(ci/nightly --tonight)}")" >>"$GITHUB_OUTPUT"
        env:
          PARTS: ${{ inputs.parts }}

  part:
    needs: parts
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.parts.outputs.names) }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@9d47c6ad4b02e050fd481d890b2ea34778fd09d6 # v2.7.8
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ci/nightly "$PART"
        env:
          PART: ${{ matrix.part }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: failure()
        with:
          name: failures-${{ matrix.part }}
          path: |
            target/nightly
            target/sim-failures
            target/chaos-failures
