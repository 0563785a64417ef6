# The nightly search for bugs in the simulator. The summary of each run of this workflow has the number of simulated
# runs, their hours and their failures for its commit. To search more, add shards to the matrix.
name: Simulation
on:
  schedule:
    - cron: "0 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

defaults:
  run:
    shell: bash

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: Swatinem/rust-cache@9d47c6ad4b02e050fd481d890b2ea34778fd09d6 # v2.7.8
      - run: cargo build --release --locked -p sim
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: sim
          path: target/release/sim

  sweep:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6, 7, 8]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: sim
          path: bin
      # Each night has a billion seeds of its own, and gets through as many as the time allows.
      - run: >-
          chmod +x bin/sim &&
          bin/sim sweep --seeds "${GITHUB_RUN_NUMBER}000000000..${GITHUB_RUN_NUMBER}999999999"
          --shard "$SHARD/$SHARDS" --within 120m --jobs "$(nproc)" --keep-going
          --results "shard-$SHARD.json"
        env:
          SHARD: ${{ matrix.shard }}
          SHARDS: ${{ strategy.job-total }}
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: ${{ !cancelled() }}
        with:
          name: shard-${{ matrix.shard }}
          path: |
            shard-*.json
            target/sim-failures

  totals:
    needs: sweep
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          merge-multiple: true
      - run: |
          chmod +x sim
          printf '### Simulation of %s\n```\n' "$GITHUB_SHA" >>"$GITHUB_STEP_SUMMARY"
          ./sim merge shard-*.json --require-all-states --results totals.json | tee -a "$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: ${{ !cancelled() }}
        with:
          name: totals
          path: totals.json

  # What the sweep leaves out: the hand-written scenarios on other seeds, the other profiles, and the blind score.
  others:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        command:
          - run scenarios --seeds 1..20
          - sweep --world sockets --within 60m --seeds "$SEEDS"
          - sweep chaos/profiles/turmoil.toml --world turmoil --within 20m --seeds "$SEEDS"
          - sweep chaos/profiles/terabyte.toml --within 20m --seeds "$SEEDS"
          - sweep chaos/profiles/slow-links.toml --within 20m --seeds "$SEEDS"
          - mutants --blind --first-seed "${GITHUB_RUN_NUMBER}000000000"
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: sim
          path: bin
      - run: |
          chmod +x bin/sim
          # shellcheck disable=SC2034 # The command from the matrix uses it.
          SEEDS=${GITHUB_RUN_NUMBER}000000000..${GITHUB_RUN_NUMBER}999999999
          echo '```' >>"$GITHUB_STEP_SUMMARY"
          bin/sim ${{ matrix.command }} --jobs "$(nproc)" 2>&1 | tee log
          grep -v -e '^after ' -e '^clean ' log | tail -n 200 >>"$GITHUB_STEP_SUMMARY"
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        if: failure()
        with:
          name: failures-${{ strategy.job-index }}
          path: target/sim-failures
