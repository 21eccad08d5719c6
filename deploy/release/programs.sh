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

build() { "${CARGO:-cargo}" build --release --locked --bins "$@" >&2; }

if [ "$1" = --lean ]; then
  shift
  build --no-default-features "${@/#/--package=}"
else
  # The signer gets a call of its own. In a common one, its dependencies would get the features that the others ask for.
  others=()
  for package; do
    if [ "$package" = holdfast-signer ]; then build --package="$package"; else others+=(--package="$package"); fi
  done
  [ ${#others[@]} -eq 0 ] || build "${others[@]}"
fi
echo "$CARGO_TARGET_DIR/release"
