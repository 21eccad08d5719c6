#!/usr/bin/env bash
# Prints the path of the Vault that the tests run: $HOLDFAST_VAULT, or conda-forge's, which this script downloads once. Its
# licence is the BUSL, so no release may contain it.
set -euo pipefail

readonly PACKAGE=vault-2.0.1-hfc2019e_0:c76ca68dffd0ef1a685e5261e1e4ab9b40afc7e45ddc599b39cd65eddaef3f95

vault=${HOLDFAST_VAULT:-$("$(dirname "$0")/conda.sh" "$PACKAGE")/bin/vault}
[ -x "$vault" ] || { echo "$vault is not an executable program" >&2; exit 72; }
echo "$vault"
