#!/usr/bin/env bash
# Prints the path of moto_server, which simulates AWS in the tests: $HOLDFAST_MOTO, or one that this script installs once, with
# the versions in moto.txt. With --find, it fails instead. All other output goes to standard error.
set -euo pipefail

if [ -n "${HOLDFAST_MOTO:-}" ]; then
  [ -x "$HOLDFAST_MOTO" ] || { echo "HOLDFAST_MOTO=$HOLDFAST_MOTO is not an executable program" >&2; exit 72; }
  echo "$HOLDFAST_MOTO"; exit 0
fi
environment=$("$(dirname "$0")/python.sh" moto "$@")
echo "$environment/bin/moto_server"
