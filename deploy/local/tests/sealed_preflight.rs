//! The check of a sealed signer's machine, on a made-up sysfs. The real `tpm2_eventlog` reads its event log.

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt, symlink},
    process::Command,
};

use tempfile::TempDir;

/// A PCR, an event type of the TCG's firmware profile, and the event's data.
type Event = (u32, u32, &'static [u8]);

const VARIABLE: Event = (7, 0x8000_0001, &[0; 32]);
const SEPARATOR: Event = (7, 4, &[0; 4]);
const AUTHORITY: Event = (7, 0x8000_00e0, &[0; 32]);
const SECURE_BOOT: &str = "firmware/efi/efivars/SecureBoot-8be4df61-93ca-11d2-aa0d-00e098032b8c";

#[test]
fn the_preflight_names_each_obstacle() {
    assert_eq!(problems(|_| ()), Vec::<String>::new());
    let finds = |words: &str, change: fn(&Machine)| {
        let found = problems(change);
        assert!(found.len() == 1 && found[0].contains(words), "{words}: {found:?}");
    };
    finds("no Secure Boot", |it| it.remove("firmware"));
    finds("no TPM 2.0", |it| it.write("class/tpm/tpm0/tpm_version_major", "1\n"));
    finds("SHA-256", |it| it.remove("class/tpm/tpm0/pcr-sha256"));
    finds("revision 1.38", |it| it.set_revision(116));
    finds("event log", |it| it.remove("kernel"));
    finds("option ROM", |it| it.measure(&[VARIABLE, SEPARATOR, (2, 0x8000_0004, &[0; 32])]));
    finds("DMA", |it| it.measure(&[VARIABLE, (7, 0x8000_0007, b"DMA Protection Disabled"), SEPARATOR]));
    finds("PCR 7", |it| it.measure(&[VARIABLE, AUTHORITY, SEPARATOR]));
    finds("two disks", |it| it.write("block/sdb/queue/logical_block_size", "4096\n"));
    finds("two disks", |it| it.remove("devices/controller/driver"));
    finds("wired", |it| it.write("class/net/eth0/phy80211", ""));
}

/// `make sealed-test` boots the other causes, but its firmware does not log this one.
#[test]
fn a_refused_boot_names_missing_dma_protection() {
    const REFUSE: &str = r#"
        eval "$(sed -n "/^say()/,/^trap '/p" "$0" | sed '$d; s| /sys/| ./|')"
        predict() { false; }
        refuse_measurements"#;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../sealed/root/usr/lib/holdfast/open-state");
    let machine = Machine::suitable();
    let says = |words: &str| {
        let output = Command::new("bash").args(["-ec", REFUSE, script]).current_dir(machine.0.path()).output().unwrap();
        assert_eq!(output.status.code(), Some(77), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains(words), "{output:?}");
    };
    says("something unknown");
    machine.measure(&[VARIABLE, (7, 0x8000_0007, b"DMA Protection Disabled"), SEPARATOR]);
    says("DMA protection is off");
}

/// What the script finds after this change of a suitable machine.
fn problems(change: fn(&Machine)) -> Vec<String> {
    let machine = Machine::suitable();
    change(&machine);
    let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../sealed/preflight.sh"))
        .arg(machine.0.path())
        .env("PATH", format!("{}:{}", machine.0.path().display(), env::var("PATH").unwrap()))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    let found: Vec<_> = text.lines().filter(|line| line.starts_with("problem:")).map(str::to_owned).collect();
    assert_eq!(output.status.success(), found.is_empty(), "{output:?}");
    found
}

struct Machine(TempDir);

impl Machine {
    fn suitable() -> Self {
        let machine = Self(TempDir::new().unwrap());
        for file in [SECURE_BOOT, "class/tpm/tpm0/pcr-sha256/7", "class/net/eth0/device", "devices/controller/disk"] {
            machine.write(file, "");
        }
        machine.write("class/tpm/tpm0/tpm_version_major", "2\n");
        machine.write("class/net/eth0/address", "52:54:00:12:34:56\n");
        symlink("../../bus/pci/drivers/ahci", machine.0.path().join("devices/controller/driver")).unwrap();
        for disk in ["block/sda", "block/sdb"] {
            machine.write(&format!("{disk}/queue/logical_block_size"), "512\n");
            symlink("../../devices/controller/disk", machine.0.path().join(disk).join("device")).unwrap();
        }
        machine.set_revision(138);
        machine.measure(&[VARIABLE, SEPARATOR, AUTHORITY]);
        machine
    }

    /// A software TPM cannot show an old revision.
    fn set_revision(&self, revision: u32) {
        self.write("tpm2_getcap", format!("#!/bin/sh\necho 'TPM2_PT_REVISION:\n  raw: {revision:#X}'\n"));
        fs::set_permissions(self.0.path().join("tpm2_getcap"), fs::Permissions::from_mode(0o755)).unwrap();
    }

    fn measure(&self, events: &[Event]) {
        let entry = |(pcr, kind): (u32, u32), digests: &[u8], data: &[u8]| {
            [&pcr.to_le_bytes()[..], &kind.to_le_bytes(), digests, &(data.len() as u32).to_le_bytes(), data].concat()
        };
        // A list with one algorithm, SHA-256.
        let sha256: &[u8] = &[1, 0, 0, 0, 0x0b, 0];
        let header = [&b"Spec ID Event03\0"[..], &[0, 0, 0, 0, 0, 2, 0, 2], sha256, &[32, 0, 0]].concat();
        let mut log = entry((0, 3), &[0; 20], &header);
        for &(pcr, kind, data) in events {
            log.extend(entry((pcr, kind), &[sha256, &[0; 32]].concat(), data));
        }
        self.write("kernel/security/tpm0/binary_bios_measurements", log);
    }

    fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        let path = self.0.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    fn remove(&self, folder: &str) {
        fs::remove_dir_all(self.0.path().join(folder)).unwrap();
    }
}
