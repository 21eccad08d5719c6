#!/usr/bin/env bash
# Puts one mistake after the other into the signer's kernel and the code that it trusts, and fails unless their tests
# notice each. .cargo/mutants.toml lists the files.
#
# Uses the installed cargo-mutants, or builds it once into the user's cache directory. Arguments go to cargo-mutants.
set -euo pipefail

readonly VERSION=27.1.0
readonly TIMED_OUT=3

if command -v cargo-mutants >/dev/null; then
  mutants=cargo-mutants
else
  root=${XDG_CACHE_HOME:-$HOME/.cache}/holdfast/cargo-mutants-$VERSION
  mutants=$root/bin/cargo-mutants
  if [ ! -x "$mutants" ]; then
    echo "cargo-mutants: building $VERSION once, which takes a few minutes; it is kept in $root" >&2
    cargo install cargo-mutants --version "=$VERSION" --locked --debug --quiet --root "$root" >&2
  fi
fi
status=0
mkdir -p target
# The Makefile selects softhsm-tests only for its features. If it kept its library, each mutant would rebuild the whole signer.
CARGO_INCREMENTAL=1 "$(dirname "$0")/in-copy.sh" sh -c 'rm softhsm-tests/src/lib.rs && exec "$@"' sh \
  "$mutants" mutants --in-place --package holdfast-signer-kernel --package holdfast-signer-rules --output "$PWD/target" "$@" ||
  status=$?
# Some mistakes cause an endless loop. The tests have noticed those, but their exit code hides that of a missed one.
if [ "$status" = "$TIMED_OUT" ] && [ ! -s target/mutants.out/missed.txt ]; then
  status=0
fi
# cargo-mutants succeeds if its filters leave nothing to test.
if [ "$status" = 0 ] && grep -qsxF '[]' target/mutants.out/mutants.json; then
  echo "$0: no mutant matches: ONLY must name a file that .cargo/mutants.toml lists, or a function in one" >&2
  exit 64
fi
if [ "$status" = 0 ] && [ ! -s target/mutants.out/caught.txt ]; then
  echo "$0: each mutant has timed out or failed to build: see target/mutants.out/log, or choose more of them" >&2
  exit 1
fi
exit "$status"
