#!/usr/bin/env bash
# Prints the folder that Cargo builds into. Your own Cargo configuration may have moved it.
set -euo pipefail
cd "$(dirname "$0")/../../.."

${CARGO:-cargo} metadata --no-deps --format-version 1 | sed -n 's/.*"target_directory":"\([^"]*\)".*/\1/p'
