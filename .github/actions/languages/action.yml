name: Languages
description: Installs what the tests need beside Rust. `cargo xtask` installs the servers and tools.
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - uses: actions/setup-python@v5
      with:
        python-version: "3.15"
    - uses: actions/setup-go@v5
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: "25"
    - run: |
        maven=https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/3.10.3
        curl -fsS "$maven/apache-maven-3.10.3-bin.tar.gz" | tar -xz -C "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-3.10.3/bin" >> "$GITHUB_PATH"
      shell: bash
    - uses: actions/setup-node@v4
      with:
        node-version: "26"
