# A tag such as v0.1.0 builds the files of docs/install/packages.md for both types of processor, signs them, and publishes them.
name: Release
on:
  push:
    tags: ["v*"]

permissions: {}

env:
  POSTGRES: 14 15 16 17 18

jobs:
  build:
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
      - run: |
          sudo apt-get update
          sudo apt-get install --yes postgresql-common rpm
          sudo /usr/share/postgresql-common/pgdg/apt.postgresql.org.sh -y
          for major in $POSTGRES; do sudo apt-get install --yes "postgresql-server-dev-$major"; done
      - run: deploy/build
      - uses: docker/login-action@74a5d142397b4f367a81961eba4e8cd7edddf772 # v3.4.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ secrets.GITHUB_TOKEN }}
      - run: |
          for major in $POSTGRES all; do
            image=ghcr.io/${GITHUB_REPOSITORY,,}:$GITHUB_REF_NAME-postgres$major-$(dpkg --print-architecture)
            docker tag "pg_replica:$major" "$image"
            docker push "$image"
          done
          rm target/artifacts/SHA256SUMS
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: ${{ matrix.runner }}
          path: target/artifacts

  publish:
    needs: build
    permissions:
      actions: read
      contents: write
      packages: write
      # The signatures name this workflow, so there is no key to keep.
      id-token: write
    runs-on: ubuntu-24.04
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: docker/login-action@74a5d142397b4f367a81961eba4e8cd7edddf772 # v3.4.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ secrets.GITHUB_TOKEN }}
      - run: |
          "$CONDA/bin/conda" create --yes --prefix ~/tools --override-channels --channel conda-forge syft cosign
          echo ~/tools/bin >>"$GITHUB_PATH"
      - run: |
          for major in $POSTGRES all; do
            image=ghcr.io/${GITHUB_REPOSITORY,,}:$GITHUB_REF_NAME-postgres$major
            docker buildx imagetools create --tag "$image" "$image"-{amd64,arm64}
            cosign sign --yes "$image@$(docker buildx imagetools inspect "$image" --format '{{.Manifest.Digest}}')"
          done
      - run: |
          for runner in ubuntu-22.04 ubuntu-22.04-arm; do gh run download "$GITHUB_RUN_ID" --name "$runner" --dir release; done
          syft scan file:Cargo.lock --output spdx-json=release/sbom.spdx.json
          (cd release && sha256sum -- *) >SHA256SUMS
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --notes-file CHANGELOG.md release/* SHA256SUMS SHA256SUMS.sigstore.json
