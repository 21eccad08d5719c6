#!/usr/bin/env bash
# Checks the example back ends in TypeScript and Go, whose compilers no target installs. lint-python.sh checks the third.
# Building an example runs its type checker, and for Go also `go vet`.
set -euo pipefail
cd "$(dirname "$0")/../../.."

if node --eval 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)'; then
  npx --yes oxlint@1.101.0 --deny-warnings docs/examples/typescript
  deploy/local/scripts/example.sh typescript >/dev/null
else
  echo 'NOT CHECKED, because this machine lacks Node.js 26: docs/examples/typescript'
fi

if command -v go >/dev/null; then
  gofmt -d docs/examples/go | (! grep .)
  deploy/local/scripts/example.sh go >/dev/null
else
  echo 'NOT CHECKED, because this machine lacks Go: docs/examples/go'
fi
