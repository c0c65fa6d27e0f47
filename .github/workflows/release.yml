name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"
  IMAGE: ghcr.io/${{ github.repository }}

jobs:
  # These jobs have never run on GitHub. Once they have passed, add `test` to the needs of `release`.
  test:
    uses: ./.github/workflows/ci.yml
    with:
      full: true

  linux:
    name: Linux (${{ matrix.processor }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - { processor: x86-64, runner: ubuntu-24.04 }
          # The other packages are the same for every processor.
          - { processor: arm64, runner: ubuntu-24.04-arm, flags: "--only archive,sbom,debian,image,wheel,npm" }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    # Debian 12 has the servers and the C library that we build with. The trials of the packages
    # create namespaces, which needs --privileged.
    container:
      image: buildpack-deps:bookworm
      options: --init --privileged
    env:
      # The checkout belongs to a user outside the container.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
          components: clippy, rustfmt
      - uses: ./.github/actions/languages
      - run: cargo xtask dist --check --tag "$GITHUB_REF_NAME" --image "$IMAGE" ${{ matrix.flags }}
      - run: cargo test --locked --no-fail-fast
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.processor }}
          path: |
            target/dist/*
            !target/dist/SHA256SUMS
          if-no-files-found: error

  archive:
    name: Archive (${{ matrix.system }})
    strategy:
      fail-fast: false
      matrix:
        include:
          - { system: aarch64-macos, runner: macos-latest }
          - { system: x86_64-windows, runner: windows-latest }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    defaults:
      run:
        shell: bash
    env:
      # The step `platforms` checks that these compile.
      FEATURES: cosmos,entra,mysql,sqlserver
      CARGO_PROFILE_RELEASE_STRIP: symbols
      # On Windows, the build then needs no NASM, and the user no Visual C++ runtime.
      AWS_LC_SYS_PREBUILT_NASM: "1"
      CARGO_TARGET_X86_64_PC_WINDOWS_MSVC_RUSTFLAGS: -Ctarget-feature=+crt-static
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
      - uses: actions/setup-python@v5
        with:
          python-version: "3.15"
      - run: python packaging/notices.py "$FEATURES" notices
      - run: echo "version=${GITHUB_REF_NAME#v}" >> "$GITHUB_OUTPUT"
        id: tag
      - uses: taiki-e/upload-rust-binary-action@v1
        id: pack
        with:
          bin: postrider
          package: postrider-cli
          features: ${{ env.FEATURES }}
          locked: true
          archive: postrider-${{ steps.tag.outputs.version }}-${{ matrix.system }}
          leading-dir: true
          include: CHANGELOG.md,LICENSE-APACHE,LICENSE-MIT,README.md,notices
          # It builds and packs, and leaves the upload to the job `release`.
          dry-run: true
          dry-run-intended: true
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.system }}
          path: ${{ steps.pack.outputs.tar || steps.pack.outputs.zip }}
          if-no-files-found: error

  # Only this job may write, and it builds nothing.
  release:
    needs: [linux, archive]
    if: ${{ !cancelled() }}
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      attestations: write
      contents: write
      id-token: write
      packages: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # A failed job uploads nothing, so this step stops the release.
      - name: Require the packages for Linux on x86-64
        uses: actions/download-artifact@v4
        with:
          name: dist-x86-64
          path: dist
      - name: Add the packages of the other jobs that have passed
        uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          merge-multiple: true
          path: dist
      - run: sha256sum -- * > ../SHA256SUMS
        working-directory: dist
      - uses: softprops/action-gh-release@v2
        with:
          prerelease: ${{ contains(github.ref_name, '-') }}
          body: |
            [Changes](${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/CHANGELOG.md),
            and [how to install and verify these files](${{ github.server_url }}/${{ github.repository }}/blob/${{ github.ref_name }}/docs/install.md).
          files: |
            dist/*
            SHA256SUMS
      # Most of GitHub's plans offer attestations to public repositories only.
      - uses: actions/attest-build-provenance@v3
        if: ${{ !github.event.repository.private }}
        with:
          subject-path: dist/*
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - run: sh packaging/push.sh dist "$IMAGE" "${GITHUB_REF_NAME#v}" >> "$GITHUB_OUTPUT"
        id: push
      - uses: actions/attest-build-provenance@v3
        if: ${{ !github.event.repository.private }}
        with:
          subject-name: ${{ steps.push.outputs.image }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
