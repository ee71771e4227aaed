name: Cache
description: Keeps the downloaded and the compiled libraries for the next run of the same job.
runs:
  using: composite
  steps:
    # The key of the cache contains the version of Rust, so Rust is installed first.
    - run: scripts/setup --build
      shell: bash
    - uses: Swatinem/rust-cache@v2
      with:
        # The rest of `target` is left out: with the records in target/steps, scripts/test would skip tests.
        cache-targets: false
        cache-directories: target/debug
        cache-bin: false
        save-if: ${{ github.ref == 'refs/heads/main' }}
