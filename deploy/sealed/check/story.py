"""story.py BASE PROGRAMS BITCOIND [PART]: boots real images of the sealed signer, and takes them through their life.

BASE is from base.sh. PROGRAMS has those for the image, and PATH the others. A run that fails keeps its folder.
PART is `short`, `dhcp` or `firmware`. Each builds only one image.
"""

import json
import mmap
import os
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event
from typing import Any

from machine import FIRMWARE_REFUSES, GUARD_ADDRESS, OWNER, Machine, enrol
from router import Router
from services import Bitcoind, Node, Postgres, command, holdfast, start_shop
from system import (
    SEALED,
    TOOLS,
    append,
    attempt,
    demand,
    run,
    spawn,
    stop_all,
    until,
    write,
)

PEOPLE = ["ann", "ben", "cem"]
RULE = b"daily_funding_sat = 11111111"
WRONG_ROOT = "holdfast: no seed: the root is missing, or is not that of the signed image"
TPM_REFUSES = "holdfast: no seed: the TPM keeps its secret"
SECOND_KEY = "holdfast: no seed: Secure Boot's db must have the image's key, and nothing else"
NO_SHA256 = "holdfast: no seed: the TPM has no SHA-256 bank"
UNKNOWN_MEASUREMENT = "holdfast: no seed: the boot has measured something unknown"
UNPROTECTED = {
    "watchtower",
    "watchtower-down",
    "operator-roles",
    "approvers-unset",
    "pins-unset",
}


class Story:
    def __init__(self, base: Path, programs: Path, bitcoind: str) -> None:
        self.base, self.programs = base, programs
        self.bitcoind, self.postgres = Bitcoind(bitcoind), Postgres()
        self.tls_port = self.bitcoind.serve_tls(self.postgres.folder)
        self.first, self.second = self.machine("first"), self.machine("second")
        self.router = Router()
        self.first.cables.append(self.router.cable)
        run("holdfast", "pki", "init", "--dir", "ca", "--domain", "sealed.example")
        self.node = Node("ours", [self.first.signer_port, self.second.signer_port], self.bitcoind, self.postgres)
        for who in [*PEOPLE, "admin"]:
            self.node.add_operator(who)
        self.shop, self.node_id = start_shop(self.bitcoind, self.postgres), ""

    def machine(self, name: str, pcr_bank: str = "sha256") -> Machine:
        return Machine(name, self.postgres.port, self.tls_port, pcr_bank)

    def build_the_image(self) -> None:
        self.build("1")

    def build_two_generations_and_turn_the_second_machine_on(self) -> None:
        self.build("1", "2")
        # It boots beside the first one, which saves time.
        self.second.boot("image-1")

    def build(self, *generations: str) -> None:
        Path("keys").mkdir()
        new = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-noenc", "-subj", "/CN=operators"]
        run(*new, "-keyout", "keys/image.key", "-out", "keys/image.pem")
        enrol("keys/image.pem")
        people = ""
        for who in PEOPLE:
            run("age-keygen", "-o", f"{who}.age")
            people += f'approval_keys.{who} = "{run(*command(who, "policy", "key", "--new")).strip()}"\n'
            people += f'holders.{who} = "{run("age-keygen", "-y", f"{who}.age").strip()}"\n'
        holdfast("admin", "policy", "key", "--new")
        write("config/hosts", f"{GUARD_ADDRESS} guard.example\n")
        write(
            "config/signer.toml",
            f"""network = "regtest"
            listen = "0.0.0.0:9911"
            # Only the quorum must stop the administrator, so they are in both lists.
            operators = {[*PEOPLE, "admin"]}
            approvers = {[*PEOPLE, "admin"]}
            rules.max_daily_loss_sat = 25000000
            rules.daily_repayments_sat = 100000000
            rules.channel_places = 32
            rules.{RULE.decode()}
            guard.backend = "postgres"
            [guard.postgres]
            host = "guard.example"
            database = "guard"
            user = "holdfast_signer"
            password_file = "/run/holdfast/passwords/guard"
            ca_file = "guard-ca.pem"
            copies = "one"
            [bitcoind]
            url = "https://guard.example:8332"
            login_file = "/run/holdfast/passwords/bitcoind"
            ca_file = "guard-ca.pem"
            [sealed]
            approvals = 2
            threshold = 2
            {people}""",
        )
        for file in ("ca.pem", "guard-ca.pem"):
            shutil.copy(file, "config")
        script = (TOOLS, SEALED / "image.sh", self.base, self.programs)
        in_parallel(lambda number: run(*script, "config", "keys", number, f"image-{number}"), generations)

    def first_boot_attestation_channel_and_payment(self) -> None:
        self.first.boot("image-1")
        self.first.comes_up()
        self.node_id = self.carry_out(self.first, "init")["lines"][0]
        self.certify(self.first)
        write("pins.toml", run(*command("admin", "sealed", "show", "pins", *self.first.target())))
        for who in [*PEOPLE, "admin"]:
            append(f"{who}.toml", 'pins = "pins.toml"\n')
        self.node.start("admin")
        self.let_ann_pay_alone()
        # Without coins of its own, the shop would decline a channel with anchors.
        for who in ("ann", "clerk"):
            self.bitcoind.mine(1, holdfast(who, "address")["address"])
        self.bitcoind.mine(101)
        until("coins", lambda: all(holdfast(who, "balance")["onchain_spendable_sat"] for who in ("ann", "clerk")))
        holdfast("ann", "channel", "open", self.shop, "2000000sat")
        until("the funding", lambda: self.bitcoind.call("getrawmempool"))
        self.bitcoind.mine(6)
        self.pays_again()

    def a_power_cut_keeps_the_address_and_needs_no_person(self) -> None:
        earlier = until("the first boot's lease", self.router.leases)
        self.restart(self.first, "image-1")
        later = until("the second boot's lease", lambda: self.router.leases()[len(earlier) :])
        demand(len({*earlier, *later}) == 1, f"its address has changed from {earlier} to {later}")
        target = ["--at", f"{earlier[0]}:9912", *self.first.target()[2:]]
        run(*self.router.inside, *command("admin", "sealed", "attest", *target))
        self.pays_again()

    def one_approver_too_few_gets_no_share_and_loosens_nothing(self) -> None:
        for task in ("backup", "accept-loss", "rescue"):
            self.request(self.first, [task], ["ann", "admin"])
            self.refused("1 of 2 approvals", "sealed", "run", *self.first.target(), "task", "--out", "stolen")
        demand(not list(Path("stolen").iterdir()), "the administrator has got a file")
        self.refused("approv", "signer", "limits", "set", "--daily-allowance", "9000000sat")
        demand(holdfast("admin", "signer", "limits", "show")["daily_allowance_sat"] == 1_250_000, "it has risen")

    def the_quorum_makes_a_backup_and_adds_a_signer(self) -> None:
        self.carry_out(self.first, "backup")
        self.second.comes_up()
        new = ["--new-machine", self.second.fingerprint]
        self.request(self.first, ["add-signer", "--new-at", self.second.target()[1], *new], ["ann", "ben"], *new)
        [keys] = holdfast("admin", "sealed", "run", *self.first.target(), "task")["files"]
        holdfast("admin", "sealed", "join", *self.second.target(), "task", keys)
        self.certify(self.second)
        until("the doctor", all_protections_work, 120)

    def no_payment_fails_in_an_upgrade_of_both_signers(self) -> None:
        self.refused("do not trust", "sealed", "attest", *self.first.target("image-2"))
        done = Event()

        def keep_paying() -> int:
            count = 0
            while not done.wait(2):
                self.pay()
                count += 1
            return count

        with ThreadPoolExecutor() as pool:
            paying = pool.submit(keep_paying)
            try:
                for machine in (self.first, self.second):
                    self.restart(machine, "image-2")
                    machine.shows("images before generation 2 are withdrawn")
            finally:
                done.set()
            demand(paying.result() >= 10, "too few payments")
            print(f"{paying.result()} payments")

    def no_other_image_and_no_other_tpm_gets_the_seed(self) -> None:
        for machine in (self.first, self.second):
            machine.cut_power()
        newest = self.first.release
        change(newest, "root", b"Opens the signer's encrypted state", b"opens")
        change(newest, "rule", RULE, RULE.replace(b"= 1", b"= 9"))
        change(newest, "command-line", b"nohibernate panic=10", b"nohibernate panic=11")
        run("cp", "--recursive", "--sparse=always", newest, "unsigned")
        esp, kernel = "unsigned/image.raw@@1M", "::EFI/BOOT/BOOTX64.EFI"
        run(TOOLS, "mcopy", "-i", esp, kernel, "kernel.efi")
        run(TOOLS, "sbattach", "--remove", "kernel.efi")
        run(TOOLS, "mcopy", "-o", "-i", esp, "kernel.efi", kernel)

        def boot(number: int, release: str, parts: list[str], message: str) -> None:
            machine = self.machine(f"refused-{number}")
            machine.take(self.first, *parts)
            machine.boot(release)
            machine.gets_no_seed(message)

        both = ["tpm", "state.raw"]
        withdrawn = [] if newest == "image-1" else [("image-1", both, TPM_REFUSES)]
        cases = [
            *withdrawn,
            (newest, ["state.raw"], TPM_REFUSES),
            ("root", both, WRONG_ROOT),
            ("rule", both, WRONG_ROOT),
            ("command-line", both, FIRMWARE_REFUSES),
            ("unsigned", both, FIRMWARE_REFUSES),
        ]
        in_parallel(lambda number: boot(number, *cases[number]), range(len(cases)))

    def shares_restore_the_node_when_its_tpms_are_lost(self) -> None:
        new = self.machine("new")
        new.signer_port = self.first.signer_port
        new.boot("image-2")
        new.comes_up()
        for who in ("ben", "cem"):
            [file] = Path("out").glob(f"backup-*-{who}.age")
            share = run("age", "--decrypt", "--identity", f"{who}.age", file)
            holdfast(who, "sealed", "give-share", *new.target(), stdin=share)
        self.carry_out(new, "restore", self.node_id)
        self.certify(new)
        self.pays_again()

    def a_refused_first_boot_names_its_cause(self) -> None:
        run(TOOLS, "virt-fw-vars", "-i", "enrolled", "-o", "two-keys", "--add-db", OWNER, "guard-ca.pem")
        run("cp", "--recursive", "--sparse=always", "image-1", "credential")
        write("loader/credentials/added.cred", "anything")
        run(TOOLS, "mcopy", "-s", "-i", "credential/image.raw@@1M", "loader", "::")

        def boot(machine: Machine, release: str, variables: str, message: str) -> None:
            machine.boot(release, variables)
            machine.gets_no_seed(message)

        with_credential = self.machine("with-credential")
        cases = [
            (with_credential, "credential", "enrolled", UNKNOWN_MEASUREMENT),
            (self.machine("with-sha1", "sha1"), "image-1", "enrolled", NO_SHA256),
            (self.machine("with-two-keys"), "image-1", "two-keys", SECOND_KEY),
        ]
        in_parallel(lambda case: boot(*case), cases)
        # This is from systemd's own reason.
        with_credential.shows("PCR 12")

    def request(self, machine: Machine, task: list[str], approvers: list[str], *more: str) -> None:
        Path("task").unlink(missing_ok=True)
        holdfast("admin", "sealed", "request", *task, *machine.target(), "--out", "task")
        for who in approvers:
            holdfast(who, "sealed", "approve", "task", "--yes", *more)

    def carry_out(self, machine: Machine, *task: str) -> Any:
        self.request(machine, list(task), ["ann", "cem"])
        return holdfast("admin", "sealed", "run", *machine.target(), "task", "--out", "out")

    def refused(self, why: str, *words: str) -> None:
        done = attempt(*command("admin", *words))
        demand(done.returncode != 0 and why in done.stderr, f"not refused with {why!r}: {done}")

    def certify(self, machine: Machine) -> None:
        holdfast("admin", "sealed", "certify", *machine.target(), "--dir", "ca", machine.folder.name)
        self.signs(machine)

    def signs(self, machine: Machine) -> None:
        attested = until("the node's id", lambda: holdfast("admin", "sealed", "attest", *machine.target())["node_id"])
        demand(attested == self.node_id, f"it has the seed of {attested}")

    def restart(self, machine: Machine, release: str) -> None:
        machine.cut_power()
        machine.boot(release)
        machine.comes_up()
        self.signs(machine)

    def let_ann_pay_alone(self) -> None:
        tier = '[[tier]]\napprovals = 1\nof = ["ann"]\nmax_sat = 5000000\ndaily_sat = 20000000\n'
        write("policy.toml", run(*command("ann", "policy", "show")) + tier)
        spawn("policy", *command("ann", "policy", "set", "policy.toml"))
        [order] = until("the change to wait", lambda: holdfast("ben", "order", "list")["orders"])
        for who in ("ann", "ben"):
            attempt(*command(who, "order", "approve", order["id"], "--yes"))
        demand("[[tier]]" in run(*command("ann", "policy", "show")), "the policy has no tier")

    def pay(self) -> None:
        invoice = holdfast("clerk", "invoice", "create", "1000sat", "tea")["invoice"]
        payment = holdfast("ann", "pay", invoice, "--wait", "5m")
        demand(payment["status"] == "succeeded", f"{payment}")

    def pays_again(self) -> None:
        self.node.start("admin")
        until("the channel", lambda: [one for one in holdfast("ann", "channel", "list")["channels"] if one["usable"]])
        self.pay()


def all_protections_work() -> bool:
    findings = json.loads(attempt(*command("admin", "--json", "doctor")).stdout)["findings"]
    checks = {finding["check"] for finding in findings}
    demand("signer-sealed" in checks, f"it does not know that the signers are sealed: {findings}")
    demand(not checks & UNPROTECTED, f"it misses a protection: {findings}")
    return True


def change(release: str, name: str, old: bytes, new: bytes) -> None:
    """Copies an image, and overwrites the beginning of a text in it."""
    run("cp", "--recursive", "--sparse=always", release, name)
    with open(f"{name}/image.raw", "r+b") as file, mmap.mmap(file.fileno(), 0) as image:
        at = image.find(old)
        demand(at >= 0 and image.find(old, at + 1) < 0, f"the image must have {old!r} exactly once")
        image[at : at + len(new)] = new


def in_parallel[T](work: Callable[[T], object], cases: Iterable[T]) -> None:
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        list(pool.map(work, cases))


PARTS: dict[str, list[Callable[[Story], None]]] = {
    "all": [
        Story.build_two_generations_and_turn_the_second_machine_on,
        Story.first_boot_attestation_channel_and_payment,
        Story.a_power_cut_keeps_the_address_and_needs_no_person,
        Story.one_approver_too_few_gets_no_share_and_loosens_nothing,
        Story.the_quorum_makes_a_backup_and_adds_a_signer,
        Story.no_payment_fails_in_an_upgrade_of_both_signers,
        Story.no_other_image_and_no_other_tpm_gets_the_seed,
        Story.shares_restore_the_node_when_its_tpms_are_lost,
        Story.a_refused_first_boot_names_its_cause,
    ],
    "short": [
        Story.build_the_image,
        Story.first_boot_attestation_channel_and_payment,
        Story.a_power_cut_keeps_the_address_and_needs_no_person,
        Story.one_approver_too_few_gets_no_share_and_loosens_nothing,
        Story.no_other_image_and_no_other_tpm_gets_the_seed,
    ],
    "dhcp": [
        Story.build_the_image,
        Story.first_boot_attestation_channel_and_payment,
        Story.a_power_cut_keeps_the_address_and_needs_no_person,
    ],
    "firmware": [Story.build_the_image, Story.a_refused_first_boot_names_its_cause],
}


def main(base: str, programs: str, bitcoind: str, part: str = "all") -> None:
    if part not in PARTS:
        sys.exit(f"no part is called {part!r}: choose from {', '.join(PARTS)}")
    folder = Path(tempfile.mkdtemp(prefix="holdfast-sealed-"))
    folder.chmod(0o755)
    paths = Path(base).resolve(), Path(programs).resolve()
    os.chdir(folder)
    print(f"the consoles and logs are in {folder}", flush=True)
    try:
        story = Story(*paths, bitcoind)
        for step in PARTS[part]:
            began = time.monotonic()
            step(story)
            print(f"ok {time.monotonic() - began:5.0f} s  {step.__name__.replace('_', ' ')}", flush=True)
    finally:
        stop_all()
    shutil.rmtree(folder)


if __name__ == "__main__":
    if len(sys.argv) not in (4, 5):
        sys.exit(__doc__)
    main(*sys.argv[1:])
