"""main.py WORK ROOT BITCOIND new|failures|upgrade: runs the steps of one story against moto. check.sh starts it."""

import signal
import sys
from pathlib import Path

import failures
import story
import upgrade
from account import Account


def main() -> None:
    # The first process of a namespace ignores every signal for which it has no handler.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    work, root, bitcoind, name = sys.argv[1:]
    account = Account(Path(work, name), Path(root), Path(bitcoind))
    try:
        for step in {"new": story.STEPS, "failures": failures.STEPS, "upgrade": upgrade.STEPS}[name]:
            step(account)
    except AssertionError:
        for machine in account.network.machines:
            print(machine.shell("journalctl --lines 20 --unit 'holdfast-*'", check=False).stdout)
        raise


if __name__ == "__main__":
    main()
