#!/bin/sh
# Builds the release files of the current commit here and in a fresh clone, and compares their checksums.
set -eu
cd "$(dirname "$0")/../.."
clone=$(mktemp -d)
trap 'rm -rf "$clone"' EXIT
git clone --quiet . "$clone"
cargo xtask package
(cd "$clone" && unset CARGO_TARGET_DIR && cargo xtask package)
diff target/package/SHA256SUMS "$clone/target/package/SHA256SUMS"
cat target/package/SHA256SUMS
