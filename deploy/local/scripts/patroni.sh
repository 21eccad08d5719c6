#!/usr/bin/env bash
# Prints the folder of a Python environment with the Patroni that deploy/postgres installs. It uses Debian's Python, because
# Patroni runs as the user postgres, who cannot reach a Python in your home folder. It takes python.sh's --find.
set -euo pipefail

PATH=/usr/bin:$PATH exec "$(dirname "$0")/python.sh" patroni "$@"
