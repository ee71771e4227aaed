name: Advisories
on:
  push:
    branches: [main]
    paths: [Cargo.lock, .cargo/audit.toml]
  pull_request:
    paths: [Cargo.lock, .cargo/audit.toml]
  schedule:
    - cron: '17 2 * * 1'
  workflow_dispatch:
permissions:
  contents: read
jobs:
  audit:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: cargo +stable install --locked cargo-audit@0.22.2
      - run: cargo +stable audit
