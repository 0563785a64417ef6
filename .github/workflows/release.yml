# A tag such as v0.1.0 builds the Debian packages and the container image, and publishes them.
name: Release
on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  packages:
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
      - uses: actions/checkout@v4
      - run: cargo install cargo-deb --locked
      - run: deploy/debian/build
      - run: |
          . /etc/os-release
          for file in target/debian/*.deb; do mv "$file" "${file%.deb}~$ID$VERSION_ID.deb"; done
      - uses: softprops/action-gh-release@v2
        with:
          files: target/debian/*.deb

  image:
    runs-on: ubuntu-24.04
    strategy:
      matrix:
        postgres: [14, 15, 16, 17, 18]
    steps:
      - uses: actions/checkout@v4
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ secrets.GITHUB_TOKEN }}
      - uses: docker/build-push-action@v6
        with:
          context: .
          file: deploy/Dockerfile
          build-args: POSTGRES=${{ matrix.postgres }}
          push: true
          tags: ghcr.io/${{ github.repository }}:${{ github.ref_name }}-postgres${{ matrix.postgres }}
