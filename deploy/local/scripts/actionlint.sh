#!/usr/bin/env bash
# Checks the workflows for GitHub with actionlint: the installed one, or one that this script downloads once.
set -euo pipefail
cd "$(dirname "$0")/../../.."

readonly PACKAGE=actionlint-1.7.12-h8bc977c_0:1fff5ee0d83045ef90104ca83f52b4c44feb4ab2036fc7903fe9733f50721209

actionlint=$(command -v actionlint) || actionlint=$(deploy/local/scripts/conda.sh "$PACKAGE")/bin/actionlint
exec "$actionlint" .github/workflows/*.yml
