# Runs the CI tier, which is all in `.ci/run`.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  run:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The upgrade test builds an earlier commit.
          fetch-depth: 0
      - uses: mamba-org/setup-micromamba@v2
      - run: .ci/run
        env:
          # A hosted runner has the time to optimise all crates, as a release does.
          CARGO_PROFILE_RELEASE_OPT_LEVEL: 3
