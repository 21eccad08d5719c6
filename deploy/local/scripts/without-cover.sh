#!/usr/bin/env bash
# Runs a command in a copy of the sources whose cover rules refuse nothing. The purses must hold without them.
#
# The signer has no switch for that, so no release can contain it.
set -euo pipefail

readonly RULES=signer/rules/src/spending/forward.rs
readonly SKIP='if true { return; }'
readonly PERMIT='if true { return Ok(()); }'

altered=$(sed -E -e "/fn check\(/ s/\$/ $PERMIT/" \
  -e "/fn check_cover\(/ { :head; /\{\$/ ! { N; b head }; s/\$/ $SKIP/ }" "$RULES")
if [ "$(grep -cF -e "$SKIP" -e "$PERMIT" <<<"$altered")" != 2 ]; then
  echo "$0: $RULES must have one Forward::check and one check_cover: adapt this script to their new names" >&2
  exit 1
fi
exec "$(dirname "$0")/in-copy.sh" sh -c "cat >$RULES"' && exec "$@"' sh "$@" <<<"$altered"
