#!/usr/bin/env bash
# Runs a command in a copy of the sources whose cover rules refuse nothing. With a bound, the purses must hold without them.
#
# The signer has no switch for that, so no release can contain it. The copy also has its own build folder.
set -euo pipefail

readonly FOLDER=$PWD/target/without-cover
readonly RULES=signer/rules/src/spending/forward.rs
readonly SKIP='if true { return Ok(()); }'

rm -rf "$FOLDER/sources"
mkdir -p "$FOLDER/sources"
git ls-files -z --cached --others --exclude-standard |
  tar --create --null --files-from - --ignore-failed-read | tar --extract --directory "$FOLDER/sources"
cd "$FOLDER/sources"

sed -i -E "/fn check(_cover)?\(/ { :head; /\{\$/ ! { N; b head }; s/\$/ $SKIP/ }" "$RULES"
if [ "$(grep -cF "$SKIP" "$RULES")" != 2 ]; then
  echo "$0: $RULES must have one Forward::check and one check_cover: adapt this script to their new names" >&2
  exit 1
fi
CARGO_TARGET_DIR=$FOLDER/target exec "$@"
