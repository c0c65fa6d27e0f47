name: CI

on:
  push:
    branches: [main]
  pull_request:
  # Once a week, every part runs with --full.
  schedule:
    - cron: "17 3 * * 1"
  workflow_call:
    inputs:
      full:
        type: boolean
        default: false

permissions:
  contents: read

jobs:
  plain:
    name: cargo test (${{ matrix.system }})
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest, windows-latest]
    runs-on: ${{ matrix.system }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked --no-fail-fast

  parts:
    name: ${{ matrix.part }}
    strategy:
      fail-fast: false
      matrix:
        part:
          - postgres
          - mysql
          - sqlserver
          - cosmos
          - kafka
          - nats
          - rabbitmq
          - redis
          - servicebus
          - aws
          - sample
          - clients
          - releases
          - faults
          - system
        include:
          - part: lint
    runs-on: ubuntu-latest
    timeout-minutes: 120
    # Debian 12 has the servers and the C library that we build for. The trials of the packages
    # create namespaces, which needs --privileged.
    container:
      image: buildpack-deps:bookworm
      options: --init --privileged
    env:
      CARGO_INCREMENTAL: "0"
      # The checkout belongs to a user outside the container.
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The releases' programs and binaries come from their commits.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
          components: clippy, rustfmt
      - uses: ./.github/actions/languages
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - run: cargo xtask lint
        if: ${{ matrix.part == 'lint' }}
      - run: cargo xtask test ${{ matrix.part }} ${{ (inputs.full || github.event_name == 'schedule') && '--full' || '' }}
        if: ${{ matrix.part != 'lint' }}

  sqlserver:
    name: SQL Server ${{ matrix.version }} (${{ matrix.part }})
    strategy:
      fail-fast: false
      # A new database has no row versions, and one on Azure SQL has them. The second collation
      # refuses ntext, and tells upper from lower case.
      matrix:
        include:
          - { version: 2019, part: sqlserver, collation: SQL_Latin1_General_CP1_CI_AS, row_versions: "off" }
          - { version: 2022, part: sqlserver, collation: Latin1_General_100_CS_AS_SC_UTF8, row_versions: "on" }
          - { version: 2022, part: clients --full, collation: Latin1_General_100_CS_AS_SC_UTF8, row_versions: "on" }
    runs-on: ubuntu-latest
    timeout-minutes: 180
    container:
      image: buildpack-deps:bookworm
      options: --init --privileged
    services:
      sqlserver:
        image: mcr.microsoft.com/mssql/server:${{ matrix.version }}-latest
        env:
          ACCEPT_EULA: "Y"
          # Only this job can reach the server, so its password is no secret.
          MSSQL_SA_PASSWORD: Only-in-CI-1
        # The first check that succeeds also creates the database. The system's are 1 to 4.
        options: >-
          --health-cmd "/opt/mssql-tools18/bin/sqlcmd -S localhost -U sa -P Only-in-CI-1 -C -b -Q
          'if db_name(5) is null begin
          create database shop_test collate ${{ matrix.collation }};
          alter database shop_test set read_committed_snapshot ${{ matrix.row_versions }};
          end'"
          --health-interval 10s --health-timeout 60s --health-retries 20
    env:
      CARGO_INCREMENTAL: "0"
      GIT_CONFIG_COUNT: "1"
      GIT_CONFIG_KEY_0: safe.directory
      GIT_CONFIG_VALUE_0: "*"
      # The part `clients` then tests C# with its real drivers, EF Core and the Cosmos DB client.
      POSTRIDER_TEST_NUGET: "1"
      POSTRIDER_TEST_SQLSERVER: Server=sqlserver,1433;Database=shop_test;User ID=sa;Password=Only-in-CI-1;TrustServerCertificate=true
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
      - uses: ./.github/actions/languages
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - run: cargo xtask test ${{ matrix.part }}

  emulators:
    name: Microsoft's emulator (${{ matrix.part }})
    strategy:
      fail-fast: false
      # Both keys are the public ones of the emulators.
      matrix:
        include:
          - part: servicebus
            servicebus: Endpoint=sb://127.0.0.1;SharedAccessKeyName=RootManageSharedAccessKey;SharedAccessKey=SAS_KEY_VALUE;UseDevelopmentEmulator=true
          - part: cosmos
            cosmos: AccountEndpoint=https://127.0.0.1:8081/;AccountKey=C2y6yDjf5/R+ob0N8A7Cgv30VRDJIWEHLM+4QDU5DE2nQ9nDuVTqobD4b8mGGyPMbIZnqyMsEcaGQy67XIw/Jw==;
    runs-on: ubuntu-latest
    timeout-minutes: 90
    env:
      CARGO_INCREMENTAL: "0"
      POSTRIDER_TEST_SERVICEBUS: ${{ matrix.servicebus }}
      POSTRIDER_TEST_COSMOS: ${{ matrix.cosmos }}
      # The Cosmos DB emulator signs its own certificate.
      AZURE_COSMOS_EMULATOR_SERVER_CERT_VALIDATION_DISABLED: "true"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: docker compose --file harness/emulators/microsoft/compose.yaml up --detach ${{ matrix.part }}
      - uses: dtolnay/rust-toolchain@master
        with:
          toolchain: 1.100.1
      - uses: ./.github/actions/languages
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.part }}
      - run: cargo xtask test ${{ matrix.part }}

  soak:
    name: soak (${{ matrix.source }})
    if: ${{ github.event_name == 'schedule' }}
    strategy:
      fail-fast: false
      matrix:
        source: [postgres-feed, mysql, sqlite]
    runs-on: ubuntu-latest
    timeout-minutes: 150
    container:
      image: buildpack-deps:bookworm
      options: --init
    env:
      CARGO_INCREMENTAL: "0"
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
      - uses: ./.github/actions/languages
      - run: cargo xtask test faults --only setup
      - run: cargo xtask faults soak --source ${{ matrix.source }}
      - uses: actions/upload-artifact@v4
        if: ${{ !cancelled() }}
        with:
          name: soak-${{ matrix.source }}
          path: target/soak.svg
