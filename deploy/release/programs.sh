#!/usr/bin/env bash
# programs.sh [--lean] PACKAGE...: builds the programs of these Cargo packages for a release, and prints the folder that has them.
# The result does not depend on where the sources, Cargo's home or the toolchain are. --lean leaves out their features.
set -euo pipefail

[ $# -gt 0 ] || { echo "usage: $0 PACKAGE..., such as holdfast-signer" >&2; exit 64; }
cd -P "$(dirname "$0")/../.."

# A folder of its own, because these flags would make other builds start over.
export CARGO_TARGET_DIR=$PWD/target/release-build
cargo_home=${CARGO_HOME:-$HOME/.cargo}
commit=$(rustc --version --verbose | sed -n 's/^commit-hash: //p')

# Panic messages and C's __FILE__ contain paths. The last match wins, so the most specific path comes last.
rust_flags=() c_flags=()
for map in "$PWD=/holdfast" "$cargo_home=/cargo" "$(rustc --print sysroot)/lib/rustlib/src/rust=/rustc/$commit"; do
  [[ $map != *[[:space:]]* ]] || { echo "cannot pass '${map%=*}' to the C compiler: use a path without spaces" >&2; exit 64; }
  rust_flags+=("--remap-path-prefix=$map")
  c_flags+=("-ffile-prefix-map=$map")
done
unset CARGO_ENCODED_RUSTFLAGS
export RUSTFLAGS="${rust_flags[*]}" CFLAGS="${c_flags[*]}"

if [ "$1" = --lean ]; then
  shift
  "${CARGO:-cargo}" build --release --locked --no-default-features "${@/#/--package=}" --bins >&2
  set --
fi
# One call for each package. In a common call, Cargo would give the signer's dependencies the features that the others ask for.
for package; do
  "${CARGO:-cargo}" build --release --locked --package "$package" --bins >&2
done
echo "$CARGO_TARGET_DIR/release"
