#!/usr/bin/env bash
# Builds the Debian packages. The same programs and the same commit give the same bytes.
set -euo pipefail
umask 022
export LC_ALL=C
here=$(dirname "$(readlink -f "$0")")
# shellcheck source-path=SCRIPTDIR source=common.sh
. "$here/common.sh"
# shellcheck source-path=SCRIPTDIR source=stage.sh
. "$here/stage.sh"

readonly MAINTAINER='The Holdfast developers <maintainers@holdfast.invalid>'

usage() {
  cat <<'END'
usage: debs.sh [--small | --uncompressed] [--version VERSION] PROGRAMS OUT

  PROGRAMS           a folder with holdfast, holdfast-node, holdfast-signer, holdfast-front and holdfast-gateway
  OUT                where to write NAME_VERSION_ARCH.deb
  --small            compress well, and slowly
  --uncompressed     do not compress, for tests
  --version VERSION  the packages' version [default: the one in Cargo.toml]
END
}

main() {
  read_arguments "$@"
  need dpkg-dev dpkg-shlibdeps
  set_source_date
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  # dpkg-shlibdeps insists on a source package.
  mkdir -p "$work/debian" "$out"
  touch "$work/debian/control"
  for name in holdfast holdfast-{node,signer,front,gateway,postgres}; do build "$name"; done
}

read_arguments() {
  local folders=() name
  compression=(-Zgzip -z1) version=$(workspace_version)
  while [ $# -gt 0 ]; do
    case $1 in
      --small) compression=(-Zxz -z6 --threads-max=1) ;;
      --uncompressed) compression=(-Znone) ;;
      --version) [ $# -ge 2 ] || die 64 "--version needs a value: see --help"; version=$2; shift ;;
      -h | --help) usage; exit ;;
      -*) die 64 "unknown option $1: see --help" ;;
      *) folders+=("$1") ;;
    esac
    shift
  done
  [ ${#folders[@]} -eq 2 ] || die 64 "pass the folder of the programs, and one for the packages: see --help"
  programs=${folders[0]} out=${folders[1]}
  [[ $version =~ ^[0-9][0-9A-Za-z.+~-]*$ ]] || die 64 "'$version' is no version: pass one such as 1.2.0"
  # Debian sorts 1.2.0~rc.1 before 1.2.0, as Cargo does 1.2.0-rc.1.
  version=${version//-/\~}
  for name in holdfast holdfast-{node,signer,front,gateway}; do
    [[ -f $programs/$name && -x $programs/$name ]] || die 66 "$programs has no program $name: pass a folder with all five"
  done
}

build() {
  local name=$1 root=$work/$1 architecture=all libraries='' folders script
  stage "$name" "$programs" "$root/usr"
  mkdir "$root/DEBIAN"
  if [ -e "$root/usr/bin/$name" ]; then
    architecture=$(dpkg --print-architecture)
    IFS=: read -ra folders <<<"$(debian_libraries)"
    libraries=$(cd "$work" && dpkg-shlibdeps --warnings=0 "${folders[@]/#/-l}" -O "$root/usr/bin/$name")
  fi
  if [ -d "$root/usr/lib/systemd" ]; then
    # No package owns a file in this folder, so dpkg never deletes one.
    mkdir -p "$root/etc/holdfast"
    for script in postinst prerm postrm; do
      sed "s/@NAME@/$(service_of "$name")/g" "$here/debian/$script" >"$root/DEBIAN/$script"
      chmod 755 "$root/DEBIAN/$script"
    done
  fi
  cp "$here/debian/copyright" "$root/usr/share/doc/$name/"
  chmod 644 "$root/usr/share/doc/$name/copyright"
  changelog | gzip -9 --no-name >"$root/usr/share/doc/$name/changelog.gz"
  control "${libraries#shlibs:Depends=}" >"$root/DEBIAN/control"
  (cd "$root" && find usr -type f -print0 | sort -z | xargs -0 md5sum >DEBIAN/md5sums)
  find "$root" -exec touch --date="@$SOURCE_DATE_EPOCH" {} +
  dpkg-deb --root-owner-group "${compression[@]}" --build "$root" "$out/${name}_${version}_$architecture.deb" >/dev/null
  echo "$out/${name}_${version}_$architecture.deb"
}

control() { # control <dependencies on libraries>
  local fields=$here/debian/$name.control others
  others=$(sed -n 's/^Depends: //p' "$fields")
  # Not `du`, whose answer depends on the file system.
  cat <<END
Package: $name
Version: $version
Architecture: $architecture
Maintainer: $MAINTAINER
Installed-Size: $(find "$root/usr" -type f -printf '%s\n' | awk '{ kib += int(($1 + 1023) / 1024) } END { print kib }')
Section: net
Priority: optional
Depends: $1${1:+${others:+, }}$others
END
  grep -v '^Depends: ' "$fields"
}

changelog() {
  cat <<END
$name ($version) stable; urgency=medium

  * CHANGELOG.md in the sources lists the changes.

 -- $MAINTAINER  $(date --utc --rfc-email --date="@$SOURCE_DATE_EPOCH")
END
}

main "$@"
