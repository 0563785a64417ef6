# A tag such as v0.1.0 builds the Debian packages and the container image, and publishes them.
name: Release
on:
  push:
    tags: ["v*"]

permissions: {}

jobs:
  packages:
    permissions:
      contents: write
    strategy:
      matrix:
        system: ["debian:12", "debian:13", "ubuntu:22.04", "ubuntu:24.04"]
    runs-on: ubuntu-24.04
    container: ${{ matrix.system }}
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - run: |
          apt-get update
          apt-get install --yes --no-install-recommends ca-certificates curl gcc git libc6-dev make \
            postgresql-server-dev-all
          curl --proto =https --tlsv1.2 --silent --show-error --fail https://sh.rustup.rs |
            sh -s -- -y --default-toolchain none --profile minimal
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - run: cargo install cargo-deb --locked
      - run: deploy/debian/build
      - run: |
          . /etc/os-release
          for file in target/debian/*.deb; do mv "$file" "${file%.deb}~$ID$VERSION_ID.deb"; done
      - uses: softprops/action-gh-release@da05d552573ad5aba039eaac05058a918a7bf631 # v2.2.2
        with:
          files: target/debian/*.deb

  image:
    permissions:
      contents: read
      packages: write
    runs-on: ubuntu-24.04
    strategy:
      matrix:
        postgres: [14, 15, 16, 17, 18]
    steps:
      - uses: actions/checkout@11bd71901bbe5b1630ceea73d27597364c9af683 # v4.2.2
        with:
          persist-credentials: false
      - uses: docker/login-action@74a5d142397b4f367a81961eba4e8cd7edddf772 # v3.4.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ secrets.GITHUB_TOKEN }}
      - uses: docker/build-push-action@263435318d21b8e681c14492fe198d362a7d2c83 # v6.18.0
        with:
          context: .
          file: deploy/Dockerfile
          build-args: POSTGRES=${{ matrix.postgres }}
          push: true
          tags: ghcr.io/${{ github.repository }}:${{ github.ref_name }}-postgres${{ matrix.postgres }}
