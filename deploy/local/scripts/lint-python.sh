#!/usr/bin/env bash
# Checks our Python files with ruff and mypy, which it installs once, into the user's cache directory.
set -euo pipefail
cd "$(dirname "$0")/../../.."
tools=$(deploy/local/scripts/python.sh linters)/bin
mapfile -t folders < <(find deploy -name '*.py' -printf '%h\n' | sort --unique)

"$tools/ruff" check --no-cache "${folders[@]}" docs/examples softhsm-tests/tests
"$tools/ruff" format --no-cache --check "${folders[@]}" docs/examples softhsm-tests/tests
# Each folder is a program of its own, and their modules share names.
for folder in "${folders[@]}"; do
  # These two run with Debian's Python, as ruff.toml also says.
  case $folder in */electrum | deploy/postgres) version=3.11 ;; *) version=3.15 ;; esac
  "$tools/mypy" --strict --python-version "$version" --cache-dir "${CARGO_TARGET_DIR:-target}/mypy/$folder" "$folder"
done
# The example needs its packages, and its generated client, which is not ours to check.
example=$(deploy/local/scripts/example.sh python)/python
MYPYPATH=$example "$tools/mypy" --strict --follow-imports silent --python-executable "$example/venv/bin/python" \
  --cache-dir "${CARGO_TARGET_DIR:-target}/mypy/example" docs/examples/python
