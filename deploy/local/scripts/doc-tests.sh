#!/usr/bin/env bash
# doc-tests.sh [ARGUMENT...]: runs the examples in doc comments. Cargo also gets the arguments.
#
# rustdoc takes seconds to find that a crate has no example, so this chooses the libraries that have a code block.
set -euo pipefail
cd "$(dirname "$0")/../../.."

while read -r crate; do
  if [ -f "$crate/src/lib.rs" ] && grep --quiet --recursive --extended-regexp '//[/!] *```|doc *= *include_str' "$crate/src"; then
    set -- "$@" "--package=$(sed -n '0,/^name = "\(.*\)"/s//\1/p' "$crate/Cargo.toml")"
  fi
done < <(sed -n '/^members/,/^]/s/^ *"\(.*\)",/\1/p' Cargo.toml)
exec "${CARGO:-cargo}" test --quiet --doc "$@"
