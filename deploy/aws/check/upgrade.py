"""Creates a stack with an earlier release and its page, and upgrades it by today's page. Two updates fail on the way."""

from account import FOLDER, SOURCES, Account, node_id, passed
from machines import Machine, until
from update import Update


def create_the_old_stack(account: Account) -> None:
    account.use(account.shared / "old-sources", "old-packages")
    account.write_folder()
    account.follow("--disable-rollback")
    account.start_services()
    for resource in ("Signer1", "Signer2", "ReplicaGroup"):
        account.launch(resource)
    account.log_in()
    account.follow("NodeId=")
    invoice(account, "first")
    passed(f"the earlier release runs, and lacks these protections: {sorted(account.missing_protections())}")

    account.use(SOURCES, "new-packages")
    account.operator.shell(f"cd /shared; rm {FOLDER}/*.deb; cp packages/*.deb {FOLDER}")


def forget_to_upgrade_the_signers(account: Account) -> None:
    [first] = account.running["Signer1"]
    if version(first, "holdfast-signer") == version(account.operator, "holdfast"):
        print(
            "skipped: both releases have the same version number, so a new signer cannot tell that the others are older"
        )
        return
    update = Update(account)
    decrypted = account.cloud.actions.count("kms:Decrypt")
    account.launch("Signer1", fails_with="install the new holdfast-signer package")
    assert account.cloud.actions.count("kms:Decrypt") == decrypted
    update.roll_back()
    invoice(account, "refused")
    passed("beside older signers, a new one fails before it has the key to the guard")


def let_a_replica_fail(account: Account) -> None:
    signers = account.running["Signer1"] + account.running["Signer2"]
    for signer in signers:
        account.follow("./holdfast-signer_*.deb", on=signer, folder="/shared/packages")
    # These settings parse, but no instance has the file.
    missing = '\n[gossip]\nrapid_sync_url = "https://sync.invalid"\nrapid_sync_ca_file = "missing.pem"\n'
    with account.edited("node.toml", missing):
        update = Update(account)
    for resource in ("Signer1", "Signer2"):
        account.launch(resource)
    account.launch("ReplicaGroup", fails_with="missing.pem")
    update.roll_back()
    for signer in signers:
        assert version(signer, "holdfast-signer") == version(account.operator, "holdfast")
        signer.shell("systemctl restart holdfast-signer")
        assert node_id(signer) == account.node_id
    invoice(account, "rolled-back")
    passed("a replica fails after both new signers have run, and both old instances still sign after the rollback")


def upgrade(account: Account) -> None:
    update = Update(account)
    for resource, program in (("Signer1", "signer"), ("Signer2", "signer"), ("ReplicaGroup", "node")):
        account.launch(resource)
        old, new = (each.shell(f"cat /etc/holdfast/{program}.toml").stdout for each in account.running[resource])
        assert old == new, (old, new)

    # If a later replica failed, CloudFormation would start old ones on a database that a new one has migrated.
    older, newer = account.running["ReplicaGroup"]
    older.shell("systemctl stop holdfast-node")
    invoice(account, "migrated")
    older.shell("systemctl start holdfast-node")
    newer.shell("systemctl stop holdfast-node")
    invoice(account, "older-again")
    newer.shell("systemctl start holdfast-node")
    passed("an old replica still leads after a new one has")

    update.complete()
    invoice(account, "upgraded")
    assert account.holdfast("info")["node_id"] == account.node_id
    assert "rolled-back" in str(account.holdfast("invoice list"))
    passed("the next update succeeds, and the node keeps its data and its settings")


def invoice(account: Account, description: str) -> None:
    until("a signer signs an invoice", lambda: account.holdfast(f"invoice create 5sat {description}"))


def version(machine: Machine, program: str) -> str:
    return machine.shell(f"{program} --version").stdout.split()[1]


STEPS = (create_the_old_stack, forget_to_upgrade_the_signers, let_a_replica_fail, upgrade)
