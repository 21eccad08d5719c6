"""main.py new|upgrade WORK ROOT BITCOIND: runs the steps of one story against moto. check.sh starts it."""

import sys
from pathlib import Path

import story
import upgrade
from account import Account


def main() -> None:
    account = Account(*map(Path, sys.argv[2:]))
    try:
        for step in {"new": story.STEPS, "upgrade": upgrade.STEPS}[sys.argv[1]]:
            step(account)
    except AssertionError:
        for machine in account.network.machines:
            print(machine.shell("journalctl --lines 20 --unit 'holdfast-*'", check=False).stdout)
        raise


if __name__ == "__main__":
    main()
