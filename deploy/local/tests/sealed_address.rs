//! The sealed image's network file, between the real systemd-networkd and a real DHCP server. It needs root.

use std::{net::Ipv4Addr, process::Command};

/// Starts networkd twice, with two machine ids and an empty `/run`, and prints the address that it gets each time.
const TWO_BOOTS: &str = r#"
    mount --bind -o ro "$0" /etc/systemd/network
    mount -t tmpfs run /run
    # A read-only /sys tells networkd that there is no udev to wait for.
    mount -t sysfs -o ro sys /sys
    ip netns add router
    ip link add card type veth peer name cable netns router
    ip -n router address add 192.0.2.1/24 dev cable
    ip -n router link set cable up
    ip netns exec router dnsmasq --conf-file=/dev/null --port=0 --no-ping --dhcp-leasefile=/run/leases \
        --dhcp-range=192.0.2.10,192.0.2.99 --dhcp-sequential-ip
    for boot in 1 2; do
        mount -t tmpfs run /run
        install -d -o systemd-network /run/systemd/netif
        printf '%032d\n' $boot > /run/machine-id
        mount --bind /run/machine-id /etc/machine-id
        /lib/systemd/systemd-networkd >&2 &
        until ip -4 -brief address show card | grep -o '192[0-9.]*'; do sleep 0.1; done
        # A power cut releases no lease.
        kill -KILL $!
        wait
        ip address flush card
    done"#;

#[test]
fn a_sealed_signer_keeps_its_address_with_a_new_machine_id() {
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/../sealed/root/etc/systemd/network");
    let isolated = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"];
    let mut command = Command::new("timeout");
    let output = command.args(["--signal=KILL", "90"]).args(isolated).args(["sh", "-ec", TWO_BOOTS, files]).output();
    let output = output.unwrap();
    assert!(output.status.success(), "{output:?}");
    let addresses: Vec<Ipv4Addr> =
        str::from_utf8(&output.stdout).unwrap().lines().map(|line| line.parse().unwrap()).collect();
    assert!(matches!(addresses[..], [first, second] if first == second), "{addresses:?}");
}
