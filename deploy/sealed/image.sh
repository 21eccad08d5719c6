#!/usr/bin/env bash
# image.sh BASE PROGRAMS CONFIG KEYS GENERATION OUT: builds and signs an image. Run it through tools.sh.
#
#   BASE        from base.sh
#   PROGRAMS    a folder with holdfast-signer and holdfast-warden
#   CONFIG      a folder with signer.toml and ca.pem. It becomes /etc/holdfast. Files named *.network, hosts,
#               resolv.conf and timesyncd.conf go where Debian reads them
#   KEYS        a folder with image.key and image.pem, which sign the image
#   GENERATION  a number. An image with the next one withdraws this one
#   OUT         a new folder for image.raw and release.json
set -euo pipefail
(($# == 6)) || { sed -n '2,10s/^# \?//p' "$0" >&2; exit 64; }
here=$(realpath "$(dirname "$0")")
base=$1 programs=$2 config=$3 keys=$4 generation=$5 out=$6
fail() { echo "image.sh: $2" >&2; exit "$1"; }

[[ $generation =~ ^[1-9][0-9]{0,8}$ ]] || fail 64 "the generation must be a number from 1 on"
for file in "$config"/{signer.toml,ca.pem} "$keys"/image.{key,pem} "$programs"/holdfast-{signer,warden}; do
  [[ -f $file ]] || fail 66 "$file is missing: see docs/how-to/sealed-signer.md"
done
secrets=$(grep --dereference-recursive --files-with-matches -e 'PRIVATE KEY' -e AGE-SECRET-KEY- "$config") ||
  (($? == 1)) || fail 66 "cannot read all of $config"
[[ ! $secrets ]] || fail 78 "anybody who has the image can read it, so take these keys out: $secrets"
openssl x509 -in "$config/ca.pem" -noout 2> /dev/null || fail 65 "$config/ca.pem is no certificate"
modulus=$(openssl rsa -in "$keys/image.key" -noout -modulus 2> /dev/null) || true
[[ $modulus =~ ^Modulus=[0-9A-F]{512}$ ]] || fail 65 "$keys/image.key must be RSA with 2048 bits, which every TPM can check"
[[ $modulus == "$(openssl x509 -in "$keys/image.pem" -noout -modulus)" ]] || fail 65 "$keys/image.pem is for another key"
[[ ! -e $out ]] || fail 73 "$out exists"
mapfile -t settings < "$here/root/usr/lib/holdfast/signer.env"
env "${settings[@]}" "$programs/holdfast-warden" check --config "$config/signer.toml"

mkdir -p "$(dirname "$out")"
work=$(mktemp --directory "$out.XXXXXX")
work=$(realpath "$work")
trap 'rm -rf "$work"' EXIT
root=$work/root
umask 022

fill_root() {
  local file unit
  cp --archive "$base/root" "$root"
  cp --recursive --no-preserve=mode "$here/root/." "$root"
  chmod 755 "$root/usr/lib/holdfast/open-state"
  install "$programs"/holdfast-{signer,warden} "$root/usr/bin"
  install -m 644 "$here/../systemd/holdfast-signer.service" "$root/etc/systemd/system"
  cp --recursive --dereference --no-preserve=mode "$config" "$root/etc/holdfast"
  for file in "$root"/etc/holdfast/*.network; do
    [[ -f $file ]] || continue
    rm -f "$root/etc/systemd/network/90-wired.network"
    mv "$file" "$root/etc/systemd/network"
  done
  for file in hosts resolv.conf systemd/timesyncd.conf; do
    [[ ! -f $root/etc/holdfast/${file#*/} ]] || mv "$root/etc/holdfast/${file#*/}" "$root/etc/$file"
  done
  openssl x509 -in "$keys/image.pem" -outform DER -out "$root/usr/lib/holdfast/image.der"
  echo "$generation" > "$root/usr/lib/holdfast/generation"
  ln -s holdfast.target "$root/etc/systemd/system/default.target"
  grep '^\w' "$here/masked-units" | while read -r unit; do ln -sf /dev/null "$root/etc/systemd/system/$unit"; done
  systemd-sysusers --root="$root" --inline 'u! holdfast-signer - "Holdfast signer"'
}

partition() {
  TMPDIR=$work systemd-repart --definitions="$here/partitions" --copy-source="$work" --offline=yes --dry-run=no \
    --json=short "$@" "$work/image.raw" 2> "$work/log" || fail 70 "systemd-repart has failed: $(tail -n 5 "$work/log")"
}

# The root's hash is on the command line, so the signature on the kernel image covers every file.
sign_kernel() {
  local line=(
    "roothash=$1" root=/dev/mapper/root rootfstype=erofs ro
    systemd.import_credentials=no rd.systemd.gpt_auto=no rd.shell=0 rd.emergency=poweroff
    lockdown=confidentiality nohibernate panic=10 console=tty0 console=ttyS0 quiet
    # For slow machines.
    no_timer_check systemd.default_device_timeout_sec=900 systemd.default_timeout_start_sec=900
  )
  mkdir -p "$work/initrd/etc/systemd"
  cp --recursive --no-preserve=mode "$here/initrd" "$work/initrd/etc/systemd/system"
  (cd "$work/initrd" && find . | sort | cpio --create --format=newc --quiet) > "$work/units.cpio"
  openssl pkey -in "$keys/image.key" -pubout -out "$work/image.pub"
  mkdir -p "$work/esp/EFI/BOOT"
  ukify build --linux="$base/vmlinuz" --initrd="$base/initrd" --initrd="$work/units.cpio" --cmdline="${line[*]}" \
    --os-release="@$root/usr/lib/os-release" --pcr-banks=sha256 --phases=sysinit --measure \
    --pcr-private-key="$keys/image.key" --pcr-public-key="$work/image.pub" \
    --secureboot-private-key="$keys/image.key" --secureboot-certificate="$keys/image.pem" \
    --output="$work/esp/EFI/BOOT/BOOTX64.EFI"
}

digest() { sha256sum | cut -d ' ' -f 1; }

fill_root
hash=$(partition --empty=create --size=auto --defer-partitions=esp | jq -er 'map(.roothash // empty)[0]')
signed=$(sign_kernel "$hash" | sed -n 's/^11:sha256=//p')
[[ $signed =~ ^[0-9a-f]{64}$ ]] || fail 70 "ukify has printed no value for PCR 11"
partition > /dev/null

# The boot's last phase extends PCR 11 once more.
pcr11=$(tr a-f A-F <<< "$signed$(printf ready | digest)" | basenc --base16 --decode | digest)
mkdir "$out"
jq -n --arg pcr11 "$pcr11" --argjson generation "$generation" '{$pcr11, $generation}' > "$out/release.json"
mv "$work/image.raw" "$out"
cp "$base/packages.txt" "$out"
echo "$out/image.raw"
