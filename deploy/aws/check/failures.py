"""Brings a stack back from a failed creation, and from a failed update. Wrong passwords cause both."""

from account import FOLDER, SOURCES, Account, passed
from machines import until
from update import Update

CREATE = "--disable-rollback"
# What the signer and the replica log while bitcoind refuses their passwords.
SIGNER_REFUSED, REPLICA_REFUSED = "refuses the user or the password", "refused the login"


def mistype(account: Account, name: str, value: str) -> None:
    (account.shared / FOLDER / name).write_text(value)


def correct_the_passwords(account: Account) -> None:
    account.follow("cp bitcoind.password")


def fail_the_creation(account: Account) -> None:
    account.use(SOURCES, "new-packages")
    account.write_folder()
    mistype(account, "watchtower.login", "tower:mistyped")
    account.follow(CREATE)
    account.start_services()
    for attempt in ("the creation", "its retry, which finds a seed,"):
        account.launch("Signer1", fails_with="cannot act as a watchtower", waits_in_vain=SIGNER_REFUSED)
        passed(f"{attempt} fails without a watchtower")

    correct_the_passwords(account)
    account.follow(CREATE)
    account.launch("Signer1")
    account.launch("Signer2")
    assert account.cloud.actions.count("kms:GenerateDataKey") == 1
    passed("with the right login, the next retry starts both signers on the first attempt's keys")


def fail_an_update(account: Account) -> None:
    mistype(account, "bitcoind.password", "mistyped")
    update = Update(account)
    account.launch("ReplicaGroup", fails_with=REPLICA_REFUSED, waits_in_vain=REPLICA_REFUSED)
    update.roll_back()
    account.launch("ReplicaGroup")
    account.log_in()
    until("the replica leads", lambda: account.holdfast("invoice create 5sat rolled-back"))
    passed("after an update with a wrong password, the rollback's replica gets the old one")


def blind_the_watchtower_of_a_running_node(account: Account) -> None:
    correct_the_passwords(account)
    mistype(account, "watchtower.login", "tower:mistyped")
    Update(account)
    account.launch("Signer1", warns="the watchtower cannot act", waits_in_vain=SIGNER_REFUSED)
    passed("once a replica has led, a signer without a watchtower starts, and warns")


STEPS = (fail_the_creation, fail_an_update, blind_the_watchtower_of_a_running_node)
