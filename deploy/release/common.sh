# shellcheck shell=bash
# Shared by the scripts in this folder.

repository=$(cd -P "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)

die() { # die <exit code> <message>...
  local code=$1; shift
  echo "error: $*" >&2
  exit "$code"
}

need() { # need <Debian package> <program>
  command -v "$2" >/dev/null || die 69 "$2 is missing: install the Debian package $1"
}

workspace_version() { sed -n '/^\[workspace.package\]/,/^\[/s/^version = "\(.*\)"$/\1/p' "$repository/Cargo.toml"; }

# Every file of a release gets the time of the last commit.
set_source_date() {
  SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git -C "$repository" log -1 --format=%ct)} ||
    die 66 "$repository is no git checkout: set SOURCE_DATE_EPOCH to the time of its last commit"
  export SOURCE_DATE_EPOCH
}

# The folders of Debian's libraries. The loader may prefer those of a compiler from elsewhere, which users do not have.
debian_libraries() { echo "/lib/$(uname -m)-linux-gnu:/usr/lib/$(uname -m)-linux-gnu"; }

cargo_package() { if [ "$1" = holdfast ]; then echo holdfast-cli; else echo "$1"; fi; } # cargo_package <program>

wait_for() { # wait_for <what> <command>...
  local what=$1 deadline=$((SECONDS + ${PATIENCE:-120})) said; shift
  until said=$("$@" 2>&1); do
    ((SECONDS < deadline)) || die 1 "waited ${PATIENCE:-120} seconds for $what: $said"
    sleep 0.5
  done
}
