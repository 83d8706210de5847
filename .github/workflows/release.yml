name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+"]

permissions: {}

jobs:
  # The build runs the build scripts of all dependencies, so it gets a read-only token.
  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    env:
      RUSTUP_TOOLCHAIN: "1.100.1"
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          if ! grep --quiet --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml; then
            echo "::error::The tag $GITHUB_REF_NAME does not match the version in Cargo.toml"
            exit 1
          fi
      # The same packages can only be reproduced with the same versions of Rust and zig.
      - name: Install the tools
        run: |
          rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal \
            --target x86_64-unknown-linux-musl,aarch64-unknown-linux-musl
          python3 -m venv "$RUNNER_TEMP/zig"
          "$RUNNER_TEMP/zig/bin/pip" install cargo-zigbuild==0.25.1 ziglang==0.17.1
          echo "$RUNNER_TEMP/zig/bin" >>"$GITHUB_PATH"
          sudo apt-get update
          sudo apt-get install -y qemu-user debootstrap debian-archive-keyring systemd-container
          # Ubuntu's package conflicts with the containerd.io of the runner, which has its own runc.
          command -v runc || sudo apt-get install -y runc
      # Testing the packages in containers requires root.
      - name: Build and test the packages
        run: sudo env "PATH=$PATH" "HOME=$HOME" "RUSTUP_TOOLCHAIN=$RUSTUP_TOOLCHAIN" cargo xtask dist
      - uses: actions/upload-artifact@v7
        with:
          name: packages
          path: target/dist/packages/
          if-no-files-found: error

  draft:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: packages
      - run: sha256sum --check SHA256SUMS
      - id: provenance
        uses: actions/attest@v4
        with:
          subject-checksums: SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          BUNDLE: ${{ steps.provenance.outputs.bundle-path }}
        run: |
          cp "$BUNDLE" provenance.sigstore.json
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/node-bin/docs/changelog.md
          gh release create "$GITHUB_REF_NAME" ./* --draft --verify-tag --title "node-bin ${GITHUB_REF_NAME#v}" \
            --notes "Read the [changelog]($changelog) before you upgrade."
