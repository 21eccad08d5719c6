#!/usr/bin/env bash
# Fails if the tests give a dependency of the programs another feature, because `make test` would build it a second time.
set -euo pipefail

features() {
  "${CARGO:-cargo}" tree --quiet --locked --workspace --edges "$1,no-proc-macro" --prefix none --format '{p} {f}' | sed 's/ (\*)$//'
}

programs=$(features normal)
tests=$(features normal,dev)
if grep --invert-match --line-regexp --fixed-strings --file <(echo "$tests") <<<"$programs" | sort --unique; then
  echo 'the tests give these other features: ask for those under [dependencies] in softhsm-tests/Cargo.toml' >&2
  exit 1
fi
