#!/usr/bin/env bash
# preflight.sh [SYSFS]: says what would keep this machine from running a sealed signer. It changes nothing.
# Run it as root under Linux 5.12 or newer, with tpm2-tools, before you replace the Secure Boot keys.
set -euo pipefail
shopt -s nullglob
sys=$(realpath "${1:-/sys}")
log=$sys/kernel/security/tpm0/binary_bios_measurements
problems=0
problem() { echo "problem: $*"; problems=$((problems + 1)); }

check_tpm() {
  local revision
  [[ -d $sys/class/tpm/tpm0/pcr-sha256 ]] || problem "the TPM has no SHA-256 bank: turn it on in the firmware"
  revision=$(tpm2_getcap properties-fixed | awk '/^TPM2_PT_REVISION:/ { getline; print $2 }') || true
  if [[ ! $revision ]]; then
    problem "the TPM does not answer: run this as root"
  elif ((revision < 138)); then
    problem "the TPM is older than revision 1.38: update or replace it"
  fi
}

check_measurements() {
  local events
  # The tool needs a file that has a size.
  if ! cat "$log" > "$copy" ||
    ! events=$(tpm2_eventlog "$copy" 2> /dev/null | awk '/ PCRIndex:/ { pcr = $NF } / EventType:/ { print pcr, $NF }'); then
    problem "cannot read the firmware's event log: run this as root, and turn measured boot on"
    return
  fi
  if grep -qE '^2 EV_EFI_(BOOT|RUNTIME)_SERVICES_DRIVER$' <<< "$events"; then
    problem "the firmware runs a card's option ROM, which your keys would block: remove the card, or turn its ROM off"
  fi
  # The image can predict only the Secure Boot variables, then the separator, and then the keys that were used.
  if grep -qa 'DMA Protection Disabled' "$copy"; then
    problem "DMA protection is off: turn it on in the firmware"
  elif [[ ! $(awk '$1 == 7 { printf "%s ", $2 }' <<< "$events") =~ \
    ^(EV_EFI_VARIABLE_DRIVER_CONFIG )+EV_SEPARATOR\ (EV_EFI_VARIABLE_AUTHORITY )*$ ]]; then
    problem "the firmware measures something unknown into PCR 7: turn its debug mode off, or use another machine"
  fi
}

# Whether the image has a driver for the disk's controller before it mounts its root.
can_boot_from() {
  local device
  device=$(realpath "$1/device")
  while [[ $device == "$sys"/* ]]; do
    [[ $device != */nvme* && ! $(readlink "$device/driver") =~ /(ahci|xhci_hcd|virtio-pci)$ ]] || return 0
    device=${device%/*}
  done
  return 1
}

check_devices() {
  local path disks=() cards=()
  for path in "$sys"/block/*; do
    if [[ -e $path/device && $(< "$path/queue/logical_block_size") == 512 ]] && can_boot_from "$path"; then
      disks+=("${path##*/}")
    fi
  done
  for path in "$sys"/class/net/*; do
    [[ ! -e $path/device || -e $path/phy80211 ]] || cards+=("$(< "$path/address")")
  done
  echo "usable disks: ${disks[*]}"
  echo "wired network cards: ${cards[*]}"
  ((${#disks[@]} >= 2)) || problem "it needs two disks with sectors of 512 bytes, on SATA, NVMe, USB or virtio"
  ((${#cards[@]})) || problem "it needs a wired network card"
}

command -v tpm2_eventlog > /dev/null || { echo "preflight.sh: install tpm2-tools" >&2; exit 69; }
copy=$(mktemp)
trap 'rm -f "$copy"' EXIT
[[ -e $sys/firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c ]] ||
  problem "the firmware offers no Secure Boot: boot with UEFI, and turn legacy boot (CSM) off"
if grep -qsx 2 "$sys/class/tpm/tpm0/tpm_version_major"; then
  check_tpm
  check_measurements
else
  problem "there is no TPM 2.0: turn it on in the firmware"
fi
check_devices
((problems == 0)) || exit 1
echo "found no problem"
