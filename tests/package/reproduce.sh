#!/bin/sh
# Builds the release files of the current commit twice, in different directories, and compares their checksums.
set -eu
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
for name in first second-build; do
    git clone --quiet . "$work/$name"
    (cd "$work/$name" && cargo xtask package)
    mv "$work/$name/target/package/SHA256SUMS" "$work/$name.sums"
    rm -rf "$work/${name:?}"
done
diff "$work/first.sums" "$work/second-build.sums"
cat "$work/first.sums"
