#!/usr/bin/env bash
# Puts one mistake after the other into the signer's kernel, and fails unless its tests notice each.
#
# Uses the installed cargo-mutants, or builds it once into the user's cache directory. Arguments go to cargo-mutants.
set -euo pipefail

readonly VERSION=26.0.0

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
# The search for thefts takes ten times as long as the other tests together, and they must suffice.
exec "$mutants" mutants --package holdfast-signer-kernel --gitignore true --output target "$@" -- -- --skip search::
