"""A machine under QEMU's software emulation, with Secure Boot and a software TPM. It reaches only its servers.

Its firmware has no id (`-uuid`), so systemd draws a new machine id in each boot, as on bare metal.
"""

import re
import shutil
import subprocess
from pathlib import Path

from system import SEALED, TOOLS, Fatal, demand, free_port, run, spawn, until

GUARD_ADDRESS = "10.0.2.100"
FIRMWARE = "/usr/share/OVMF/OVMF_{}_4M{}.fd"
OWNER = "6f1d3c52-8a47-4b0e-9d21-5c7e0b9a4f13"
FIRMWARE_REFUSES = "Access Denied"


def enrol(certificate: str) -> None:
    """Writes the firmware's variables: Secure Boot is on, and trusts only this key."""
    keys = [word for option in ("--set-pk", "--add-kek", "--add-db") for word in (option, OWNER, certificate)]
    run(TOOLS, "virt-fw-vars", "--input", FIRMWARE.format("VARS", ""), "--output", "enrolled", "--secure-boot", *keys)


class Machine:
    def __init__(self, name: str, guard_port: int, bitcoind_port: int, pcr_bank: str) -> None:
        self.folder, self.guard_port, self.bitcoind_port = Path(name), guard_port, bitcoind_port
        self.signer_port, self.warden_port = free_port(), free_port()
        self.processes: list[subprocess.Popen[bytes]] = []
        # Each is a tap device, and gets a further network card.
        self.cables: list[int] = []
        self.release, self.fingerprint, self.boots = "", "", 0
        (self.folder / "tpm").mkdir(parents=True)
        run(TOOLS, "swtpm_setup", "--tpm2", "--tpmstate", self.folder / "tpm", "--pcr-banks", pcr_bank)
        run(TOOLS, SEALED / "state-disk.sh", self.folder / "state.raw", "512M", "passwords")

    def take(self, other: Machine, *parts: str) -> None:
        """Replaces its `tpm` or its `state.raw` by a copy."""
        for part in parts:
            run("cp", "--archive", "--sparse=always", other.folder / part, self.folder)

    def boot(self, release: str, variables: str = "enrolled") -> None:
        self.release, self.boots = release, self.boots + 1
        socket = self.folder / "tpm.socket"
        socket.unlink(missing_ok=True)
        shutil.copy(variables, self.folder / "variables")
        tpm = f"swtpm socket --tpm2 --tpmstate dir={self.folder}/tpm --ctrl type=unixio,path={socket}"
        self.processes = [spawn(f"{self.folder}/tpm", TOOLS, *tpm.split())]
        until("the TPM", socket.exists)
        options = f"""
            -nodefaults -display none -no-reboot -serial file:{self.log} -machine q35,smm=on -accel tcg -smp 1 -m 2G
            -cpu qemu64,+aes,+pclmulqdq,+ssse3,+sse4.1,+sse4.2,+rdrand
            -global driver=cfi.pflash01,property=secure,value=on
            -drive if=pflash,format=raw,readonly=on,file={FIRMWARE.format("CODE", ".secboot")}
            -drive if=pflash,format=raw,file={self.folder}/variables
            -chardev socket,id=tpm,path={socket} -tpmdev emulator,id=tpm,chardev=tpm -device tpm-crb,tpmdev=tpm
            -drive if=none,id=image,format=raw,readonly=on,file={release}/image.raw
            -device virtio-blk-pci,drive=image,bootindex=0
            -drive if=none,id=state,format=raw,file={self.folder}/state.raw -device virtio-blk-pci,drive=state
            -device virtio-net-pci,netdev=net,romfile="""
        for fd in self.cables:
            options += f" -netdev tap,id=tap{fd},fd={fd} -device virtio-net-pci,netdev=tap{fd},romfile="
        network = [
            "user,id=net,restrict=on",
            f"hostfwd=tcp:127.0.0.1:{self.signer_port}-:9911",
            f"hostfwd=tcp:127.0.0.1:{self.warden_port}-:9912",
            f"guestfwd=tcp:{GUARD_ADDRESS}:5432-cmd:socat - TCP:127.0.0.1:{self.guard_port}",
            f"guestfwd=tcp:{GUARD_ADDRESS}:8332-cmd:socat - TCP:127.0.0.1:{self.bitcoind_port}",
        ]
        qemu = ["qemu-system-x86_64", *options.split(), "-netdev", ",".join(network)]
        self.processes.append(spawn(f"{self.folder}/qemu", TOOLS, *qemu, fds=self.cables))

    @property
    def log(self) -> Path:
        return self.folder / f"console-{self.boots}.log"

    def console(self) -> str:
        return self.log.read_text(errors="replace")

    def is_off(self) -> bool:
        return self.processes[-1].poll() is not None

    def shows(self, pattern: str) -> re.Match[str]:
        def look() -> re.Match[str] | None:
            was_off, found = self.is_off(), re.search(pattern, self.console())
            if was_off and not found:
                raise Fatal(f"the machine is off, and {self.log} lacks {pattern!r}")
            return found

        return until(f"{pattern!r} in {self.log}", look)

    def comes_up(self) -> None:
        fingerprint = self.shows("the fingerprint of this machine is ([0-9a-f]{64})")[1]
        demand(self.fingerprint in ("", fingerprint), "the fingerprint has changed")
        demand("login:" not in self.console(), "it offers a login")
        self.fingerprint = fingerprint

    def gets_no_seed(self, message: str) -> None:
        self.shows(re.escape(message))
        if message != FIRMWARE_REFUSES:
            until("the machine to power itself off", self.is_off)
        self.cut_power()
        demand("the state is opened" not in self.console(), f"it has opened its disk: see {self.log}")

    def cut_power(self) -> None:
        for process in reversed(self.processes):
            process.kill()
            process.wait()

    def target(self, release: str = "") -> list[str]:
        expected = f"{release or self.release}/release.json"
        return ["--at", f"127.0.0.1:{self.warden_port}", "--machine", self.fingerprint, "--release", expected]
