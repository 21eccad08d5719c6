#!/usr/bin/env bash
# check.sh COMMIT [ARGUMENT...]
#
# Runs the unit tests of the crates whose files differ from COMMIT. Cargo also gets the other arguments.
set -euo pipefail
cd "$(dirname "$0")/../../.."

files=$(git diff --name-only "$1" -- && git ls-files --others --exclude-standard)
crates=$(while read -r path; do
  until [ -f "$path/Cargo.toml" ]; do path=$(dirname "$path"); done
  if grep --quiet --fixed-strings "    \"$path\"," Cargo.toml; then echo "$path"; fi
done <<<"$files" | sort --unique)
[ -n "$crates" ] || { echo "no crate differs from $1, so no test ran: name an older commit with SINCE="; exit; }

chosen=() libraries=()
for crate in $crates; do
  package=$(sed -n '0,/^name = "\(.*\)"/s//\1/p' "$crate/Cargo.toml")
  chosen+=("--package=$package")
  [ ! -f "$crate/src/lib.rs" ] || libraries=(--lib)
  [ ! -f "$crate/src/main.rs" ] || chosen+=("--bin=${package%-cli}")
done
NEXTEST_NO_TESTS=warn exec deploy/local/scripts/test.sh "${@:2}" "${chosen[@]}" "${libraries[@]}" --
