#!/bin/sh
# Builds the release files of the current commit twice, in different directories, and compares their checksums.
# After a failure, the files remain for a comparison, for example with diffoscope.
set -eu
cd "$(dirname "$0")/../.."
work=$(mktemp -d)
# Both clones are made first, because a commit may arrive during the first build.
git clone --quiet . "$work/first"
git clone --quiet "$work/first" "$work/second-build"
for name in first second-build; do
    (cd "$work/$name" && cargo xtask package)
    mv "$work/$name/target/package" "$work/$name.package"
    rm -rf "$work/${name:?}"
done
if ! diff "$work/first.package/SHA256SUMS" "$work/second-build.package/SHA256SUMS"; then
    echo "the two builds differ; their files are in $work" >&2
    exit 1
fi
cat "$work/first.package/SHA256SUMS"
rm -rf "$work"
