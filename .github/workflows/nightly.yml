name: Nightly
on:
  schedule:
    - cron: "0 1 * * *"
  workflow_dispatch:

jobs:
  nightly:
    runs-on: ubuntu-24.04
    timeout-minutes: 350
    strategy:
      fail-fast: false
      matrix:
        # Each job gets a part that fits into its time limit.
        steps:
          - sweep
          - profiles sockets determinism
          - mutants envelope
          - processes versions
          - load measure recipes deploy
          - first-commands
    steps:
      - uses: actions/checkout@v4
      - uses: Swatinem/rust-cache@v2
      - run: cargo install cargo-deb --locked
      # The seeds follow from the commit: a failure can be repeated, and every commit is tested with others.
      - run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" NIGHTLY_ONLY="${{ matrix.steps }}" \
            NIGHTLY_FIRST="$((16#${GITHUB_SHA::8}))00000" ci/nightly
      - run: cat target/nightly/report.md >> "$GITHUB_STEP_SUMMARY"
        if: always()
      - uses: actions/upload-artifact@v4
        if: failure()
        with:
          name: failures-${{ strategy.job-index }}
          path: |
            target/nightly
            target/sim-failures
            target/chaos-failures
