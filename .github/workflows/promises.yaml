name: Promises
on:
  schedule:
    - cron: '17 2 * * 0'
  workflow_dispatch:
permissions:
  contents: read
jobs:
  promises:
    runs-on: ubuntu-latest
    timeout-minutes: 360
    container:
      image: rust:1-bookworm
      # The tests need root on Debian 12. They create namespaces, loop devices and containers with systemd.
      options: --privileged --init --shm-size=1g
      volumes:
        - /dev:/dev
        # The tests mount overlays here, which the container's own overlay cannot hold.
        - /var/tmp:/var/tmp
        - /usr/local/lib/android:/unused
    steps:
      - name: Delete the runner's Android SDK, to make room for the builds
        run: find /unused -mindepth 1 -delete
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the tests of upgrades build earlier releases
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - run: scripts/test --promises
        timeout-minutes: 330 # leaves time to upload the logs
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/steps
