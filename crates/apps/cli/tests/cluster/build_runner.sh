#!/bin/sh
# build_runner.sh WORKSPACE DIRECTORY: builds DIRECTORY/runner from a copy of the sources, whose library OS has another
# layout in memory and another kernel release. It is not optimised, which compiles faster.
set -eu
mkdir -p "$2" && cd "$2"
rm -rf crates && mkdir -p crates/base
cp -a "$1/crates/core" "$1/crates/machines" crates/
cp -a "$1/crates/base/fs" crates/base/
cp "$1/Cargo.lock" .
sed -e 's|^members = .*|members = ["crates/machines/native"]|; /^default-members/d; /^\[profile/,$d' "$1/Cargo.toml" > Cargo.toml

change() {
    grep -q -e "$3" "crates/machines/libos/src/$2"
    sed -i "s/$3/$4/" "crates/machines/libos/src/$2"
    touch -r "$1/crates/machines/libos/src/$2" "crates/machines/libos/src/$2"
}
change "$1" kernel.rs '^pub struct Libos {' '#[repr(C, align(256))] &'
change "$1" abi/mod.rs '-pollux"' '-upgraded"'
(cd crates/machines/native/src && echo 'fn main() { pollux_native::runner_main() }' > main.rs)

CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0 "${CARGO:-cargo}" rustc --offline --quiet --target-dir target \
    --package pollux-native --bin pollux-native -- -C target-feature=+crt-static -C strip=symbols
cp target/debug/pollux-native runner
