name: Release files
on:
  push:
    tags: ['v*']
permissions:
  contents: read
jobs:
  package:
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container: rust:1-bookworm
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$PWD"
      - name: Check that the tag has the version of Cargo.toml
        run: |
          version=$(sed --quiet 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has the version $version; tag the commit v$version" >&2
            exit 1
          fi
      - run: scripts/package
      - uses: actions/upload-artifact@v4
        with:
          name: pgraft-${{ github.ref_name }}
          path: target/package
          if-no-files-found: error
  # Only this job may write, and it runs no code of the repository or of its libraries.
  publish:
    needs: package
    runs-on: ubuntu-latest
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: pgraft-${{ github.ref_name }}
      - run: sha256sum --check SHA256SUMS
      - name: Attach the packages and their checksums to the release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          tag=$GITHUB_REF_NAME
          # The release exists if the tag was made with it on GitHub's website. Published files are never replaced.
          if gh release view "$tag" > /dev/null 2>&1; then
            gh release upload "$tag" ./*
          else
            gh release create "$tag" ./* --verify-tag --title "pgraft ${tag#v}" \
              --notes "See the [changelog]($GITHUB_SERVER_URL/$GH_REPO/blob/$tag/CHANGELOG.md)."
          fi
