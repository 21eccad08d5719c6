#!/usr/bin/env bash
# Prints the folder of a Python environment with the Patroni that deploy/postgres installs. It takes python.sh's --find.
set -euo pipefail

exec "$(dirname "$0")/python.sh" patroni "$@"
